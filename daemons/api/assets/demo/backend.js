// The application's backend: a few routes of the demo, limited to the users of this session.

/** Timeout of requests that are not retried. The server itself gives up after 2 s. */
const COMMAND_TIMEOUT_MS = 4000;
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

export class Backend {
  /** `sessionEnded`: called when the server no longer accepts the key. */
  constructor(key, sessionEnded) { this.key = key; this.sessionEnded = sessionEnded; }

  /** Creates two users and a group. Waits while the server starts, and passes stopped processes to `onStopped`. */
  static async createSession(onStopped) {
    for (;;) {
      const response = await fetch('session', { method: 'POST' }).catch(() => null);
      onStopped(response?.status === 424 ? await response.text() : '');
      if (response?.ok) return response.json();
      // Too many sessions, or a full disk.
      if (response?.status === 429) throw Object.assign(new Error('429'), { limit: await response.text() === 'own' ? 'own' : 'all' });
      if (response?.status === 507) throw Object.assign(new Error('507'), { limit: 'disk' });
      if (response && ![424, 502, 503].includes(response.status)) throw new Error(String(response.status));
      await sleep(500);
    }
  }

  url(path, query = {}) { return `${path}?${new URLSearchParams(query)}`; }

  /** Retries until there is a response or `signal` aborts: the api may be restarting or busy. A refusal is final. */
  async #request(method, path, query, { body = undefined, retry = true, signal = undefined, onRetry = () => {} } = {}) {
    if (!retry) signal = AbortSignal.timeout(COMMAND_TIMEOUT_MS);
    for (let backoff = 200; ; backoff = Math.min(backoff * 2, 3000)) {
      const headers = { Authorization: `Bearer ${this.key}` };
      const response = await fetch(this.url(path, query), { method, signal, headers, body: JSON.stringify(body) }).catch(() => null);
      if (response?.ok) return response.status === 204 ? null : response.json();
      // The page reloads, so the promise never has to settle.
      if (response?.status === 401) { this.sessionEnded(); return new Promise(() => {}); }
      const code = (await response?.json().catch(() => null))?.code;
      if (response?.status === 403 || (code && response.status < 500) || !retry || signal?.aborted) throw Object.assign(new Error(path), { code });
      onRetry();
      await sleep(1000 * Number(response?.headers.get('Retry-After')) || backoff);
    }
  }

  conversations(who) { return this.#request('GET', 'conversations', { who }); }
  settings(who) { return this.#request('GET', 'settings', { who }); }
  history(who, conversation, from) { return this.#request('GET', 'history', { who, with: conversation, from }); }
  read(who, conversation, to) { return this.#request('POST', 'read', { who, with: conversation, to }); }
  // These take the bodies of the HTTP API. The backend adds the user and the channel.
  changeSettings(who, conversation, body) { return this.#request('POST', 'settings', { who, with: conversation }, { body }); }
  update(who, conversation, body) { return this.#request('POST', 'message/update', { who, with: conversation }, { body }); }
  updates(who, conversation, body) { return this.#request('POST', 'channel/messageupdates', { who, with: conversation }, { body }); }
  react(who, conversation, body) { return this.#request('POST', 'message/react', { who, with: conversation }, { body }); }
  readers(who, conversation, body) { return this.#request('POST', 'message/readers', { who, with: conversation }, { body }); }
  search(who, body, options) { return this.#request('POST', 'message/search', { who }, { body, ...options }); }
  markReadByAssistant(to) { return this.#request('POST', 'assistant/read', { to }); }
  askAssistant(who) { return this.#request('POST', 'ask', { who, lang: document.documentElement.lang }); }
  /** `seconds`: downtime. */
  kill(part, seconds) { return this.#request('POST', 'kill', { part, seconds }, { retry: false }); }
  revive(part) { return this.#request('POST', 'revive', { part }, { retry: false }); }

  /** Watches the daemons while the tab is visible. No `EventSource`: all tabs share six HTTP connections. */
  watchProcesses(onStates) {
    const url = new URL(this.url('parts', { key: this.key }), location.href);
    let socket = null;
    const open = () => {
      if (socket || document.hidden) return;
      let opened = false;
      socket = new WebSocket(url.href.replace(/^http/, 'ws'));
      socket.onopen = () => { opened = true; };
      socket.onmessage = ({ data }) => onStates(JSON.parse(data));
      socket.onclose = () => {
        socket = null;
        if (!opened) this.#fetchStatesOnce(url, onStates);
        setTimeout(open, 2000);
      };
    };
    document.addEventListener('visibilitychange', () => { if (document.hidden) socket?.close(); else open(); });
    open();
  }

  /** Polls once: a proxy may block WebSockets. */
  #fetchStatesOnce(url, onStates) {
    const source = new EventSource(url);
    source.onmessage = ({ data }) => { source.close(); onStates(JSON.parse(data)); };
    source.onerror = () => source.close();
  }
}
