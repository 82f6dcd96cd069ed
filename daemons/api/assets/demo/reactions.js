// The reactions in one chat. The server keeps one for each user and message.

/** @typedef {{message_seq: number, uid: string, emoji: string, seq: number, is_deleted: number}} Row */

export class Reactions {
  /** Rows by the sequence of their message, and by uid. @type {Map<number, Map<string, Row>>} */
  #rows = new Map();
  #cursor = 0;

  /**
   * Fetches the changes. Call it after a login, when the chat is opened, and on the command `syncMessageReaction`.
   * @param {(seq: number) => Promise<Row[]>} fetchPage
   */
  async sync(fetchPage) {
    for (let page; (page = await fetchPage(this.#cursor)).length;) {
      // Another call may have fetched the same rows, or newer ones.
      for (const row of page.filter(({ seq }) => seq > this.#cursor)) {
        this.#rows.set(row.message_seq, (this.#rows.get(row.message_seq) ?? new Map()).set(row.uid, row));
        this.#cursor = row.seq;
      }
    }
  }

  /** The emojis of a message, with their counts. @param {number} messageSeq @param {string} me */
  summary(messageSeq, me) {
    const rows = [...this.#rows.get(messageSeq)?.values() ?? []].filter((row) => !row.is_deleted);
    return [...new Set(rows.map((row) => row.emoji))].map((emoji) => {
      const uids = rows.filter((row) => row.emoji === emoji).map((row) => row.uid);
      return { emoji, count: uids.length, isMine: uids.includes(me) };
    });
  }
}
