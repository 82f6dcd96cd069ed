// A user's mutes and pins. The server stores them, so that all devices agree.

/** @typedef {{channel_id: string, muted_until: number, pinned_at: number}} Entry */

/** `muted_until` of a mute without an end. */
export const FOREVER = -1;
const DAY_MS = 86_400_000;

export class Settings {
  /** @type {Entry[]} */
  #entries = [];
  #requestCount = 0;
  #timer = 0;
  #fetchList;
  #onChange;

  /** @param {() => Promise<Entry[]>} fetchList @param {() => void} onChange */
  constructor(fetchList, onChange) { this.#fetchList = fetchList; this.#onChange = onChange; }

  /** Call it after a login, and on the command `conversationSettings`. */
  async reload() {
    const request = ++this.#requestCount;
    const entries = await this.#fetchList();
    if (request !== this.#requestCount) return;
    this.#entries = entries;
    // No command reports the end of a mute.
    const delays = entries.filter((entry) => entry.muted_until > 0).map((entry) => entry.muted_until * 1000 - Date.now());
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => this.reload(), Math.max(1000, Math.min(DAY_MS, ...delays)));
    this.#onChange();
  }

  /** @param {string} channelId */
  get(channelId) {
    const entry = this.#entries.find((candidate) => candidate.channel_id === channelId);
    return { isMuted: Boolean(entry?.muted_until), pinnedAt: entry?.pinned_at ?? 0 };
  }
}
