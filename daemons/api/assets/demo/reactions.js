// The reactions in one chat. Histories have their totals, and the command `syncMessageReaction` has the changes.

/** @typedef {{message_seq: number, reaction_totals?: {emoji: string, count: number}[], own_reaction?: string}} Totals */
/** @typedef {{message_seq: number, uid: string, emoji: string, is_deleted: number}} Change */

export class Reactions {
  /** By the sequence of their message. @type {Map<number, Totals>} */
  #messages = new Map();

  /** @param {Totals} message */
  set({ message_seq, reaction_totals, own_reaction }) {
    if (reaction_totals?.length) this.#messages.set(message_seq, { message_seq, reaction_totals, own_reaction });
    else this.#messages.delete(message_seq);
  }

  /** @param {{totals: Totals[], reactions: Change[]}} notice @param {string} me */
  apply({ totals, reactions }, me) {
    for (const message of totals) {
      const own = reactions.findLast((row) => row.message_seq === message.message_seq && row.uid === me);
      const before = this.#messages.get(message.message_seq)?.own_reaction;
      this.set({ ...message, own_reaction: own?.is_deleted ? undefined : own?.emoji ?? before });
    }
  }

  /** @param {number} messageSeq */
  summary(messageSeq) {
    const { reaction_totals = [], own_reaction } = this.#messages.get(messageSeq) ?? {};
    return reaction_totals.map(({ emoji, count }) => ({ emoji, count, isMine: emoji === own_reaction }));
  }
}
