// What the backend of an application does for its clients. Here it is a few routes of the demo, each for the people of
// this session only.

/** What a visitor orders now is done by then, or never. The server itself gives up after 2 s. Unit: ms. */
const NOW_WITHIN = 4000;
const pause = (ms) => new Promise((done) => setTimeout(done, ms));

export class Backend {
  /** over: called when the session is no more. */
  constructor(key, over) { this.key = key; this.over = over; }

  /** A new session: two users and a group. While the server starts, this waits, and calls `stopped` with the names of parts that somebody stopped. */
  static async begin(stopped) {
    for (;;) {
      const answer = await fetch('session', { method: 'POST' }).catch(() => null);
      stopped(answer?.status === 424 ? await answer.text() : '');
      if (answer?.ok) return answer.json();
      // Too many sessions: of this visitor, or of all; or no room for them on the disk.
      if (answer?.status === 429) throw Object.assign(new Error('429'), { full: await answer.text() === 'own' ? 'own' : 'all' });
      if (answer?.status === 507) throw Object.assign(new Error('507'), { full: 'disk' });
      if (answer && ![424, 502, 503].includes(answer.status)) throw new Error(String(answer.status));
      await pause(500);
    }
  }

  address(path, query = {}) { return `${path}?${new URLSearchParams(query)}`; }

  /** Asks until there is an answer: the part that answers may be restarting. A refusal is final. `again`: false for what is done now or not at all. */
  async #ask(method, path, query, { body = undefined, again = true } = {}) {
    const signal = again ? undefined : AbortSignal.timeout(NOW_WITHIN);
    for (let wait = 200; ; wait = Math.min(wait * 2, 3000)) {
      const headers = { Authorization: `Bearer ${this.key}` };
      const answer = await fetch(this.address(path, query), { method, signal, headers, body: JSON.stringify(body) }).catch(() => null);
      if (answer?.ok) return answer.status === 204 ? null : answer.json();
      // The page begins anew; nobody waits for an answer.
      if (answer?.status === 401) { this.over(); return new Promise(() => {}); }
      const code = (await answer?.json().catch(() => null))?.code;
      if (answer?.status === 403 || (code && answer.status < 500) || !again) throw Object.assign(new Error(path), { code });
      await pause(wait);
    }
  }

  conversations(who) { return this.#ask('GET', 'conversations', { who }); }
  history(who, talk, from) { return this.#ask('GET', 'history', { who, with: talk, from }); }
  read(who, talk, to) { return this.#ask('POST', 'read', { who, with: talk, to }); }
  // These three take the bodies of the HTTP API. The backend adds the user and the channel.
  update(who, talk, body) { return this.#ask('POST', 'message/update', { who, with: talk }, { body }); }
  updates(who, talk, body) { return this.#ask('POST', 'channel/messageupdates', { who, with: talk }, { body }); }
  readers(who, talk, body) { return this.#ask('POST', 'message/readers', { who, with: talk }, { body }); }
  assistantReads(to) { return this.#ask('POST', 'assistant/read', { to }); }
  ask(who) { return this.#ask('POST', 'ask', { who, lang: document.documentElement.lang }); }
  /** `seconds`: for which it stays dead. */
  kill(part, seconds) { return this.#ask('POST', 'kill', { part, seconds }, { again: false }); }
  revive(part) { return this.#ask('POST', 'revive', { part }, { again: false }); }

  /**
   * Calls back with the states of the server's parts, now and at each change. Not by an `EventSource` that stays open: a browser has six plain
   * connections to a host for all its tabs. A tab that nobody sees lets go.
   */
  parts(told) {
    const address = new URL(this.address('parts', { key: this.key }), location.href);
    let socket = null;
    const open = () => {
      if (socket || document.hidden) return;
      let opened = false;
      socket = new WebSocket(address.href.replace(/^http/, 'ws'));
      socket.onopen = () => { opened = true; };
      socket.onmessage = ({ data }) => told(JSON.parse(data));
      socket.onclose = () => {
        socket = null;
        if (!opened) this.#once(address, told);
        setTimeout(open, 2000);
      };
    };
    document.addEventListener('visibilitychange', () => { if (document.hidden) socket?.close(); else open(); });
    open();
  }

  /** The states once: a proxy may let no WebSocket through. */
  #once(address, told) {
    const source = new EventSource(address);
    source.onmessage = ({ data }) => { source.close(); told(JSON.parse(data)); };
    source.onerror = () => source.close();
  }
}
