// A client of the server: JSON-RPC over one WebSocket (docs/protocol/client.md, section 14). It keeps itself connected
// and knows nothing of chats.

/** Pauses before the next attempts to connect. Unit: ms. */
const PAUSES = [0, 300, 1000, 2000, 5000];
const OPEN_WITHIN = 3000;
const PING_EVERY = 25_000;
/** The server answers a `send` within 5 s, whatever happens. */
const ANSWER_WITHIN = 8_000;

const decoder = new TextDecoder();
export const decodeText = (base64) => decoder.decode(Uint8Array.from(atob(base64), (char) => char.charCodeAt(0)));
/** Payloads come in base64 of UTF-8; ours are JSON. */
export const decode = (base64) => {
  try { return JSON.parse(decodeText(base64)) ?? {}; } catch { return {}; }
};
export const encode = (payload) => btoa(String.fromCharCode(...new TextEncoder().encode(JSON.stringify(payload))));

export class Client {
  #addresses; #login; #on;
  #socket = null; #asked = new Map(); #number = 0; #attempt = 0; #wanted = false; #timer; #pings;
  online = false;

  /**
   * addresses: of the gateway, the best one first. login: `uid`, `token`, `deviceId`.
   * on: `online()`, `offline(lost)`, `refused()`, `recv(message)`, `event(event)`, `frame(way, text)`.
   */
  constructor(addresses, login, on) {
    this.#addresses = [...addresses]; this.#login = login; this.#on = on;
  }

  open() { this.#wanted = true; this.#attempt = 0; this.#dial(); }

  close() { this.#wanted = false; clearTimeout(this.#timer); this.#socket?.close(); }

  /** The result of a request; fails when it is refused, or when the connection ends before the answer: then nobody knows what became of it. */
  request(method, params = {}) {
    return new Promise((resolve, reject) => {
      const id = String(++this.#number);
      const timer = setTimeout(() => this.#socket?.close(), ANSWER_WITHIN);
      this.#asked.set(id, { resolve, reject, timer });
      this.#write({ jsonrpc: '2.0', id, method, params });
    });
  }

  /** The same without an answer. */
  tell(method, params) { if (this.online) this.#write({ jsonrpc: '2.0', method, params }); }

  #write(frame) {
    const text = JSON.stringify(frame);
    this.#on.frame('→', text);
    if (this.#socket?.readyState === WebSocket.OPEN) this.#socket.send(text);
  }

  #dial() {
    clearTimeout(this.#timer);
    if (!this.#wanted || this.#socket) return;
    let socket;
    try { socket = this.#socket = new WebSocket(this.#addresses[0]); } catch {
      // Not an address that a browser takes.
      this.#addresses.shift();
      return this.#addresses.length ? this.#dial() : undefined;
    }
    let opened = false;
    // A firewall may swallow the attempt without a word.
    const silent = setTimeout(() => socket.close(), OPEN_WITHIN);
    socket.onopen = () => { opened = true; clearTimeout(silent); this.#begin(); };
    socket.onmessage = ({ data }) => this.#read(data);
    socket.onclose = () => {
      this.#socket = null;
      clearTimeout(silent);
      // An address that never answered gives way to the next one.
      if (!opened) this.#addresses.push(this.#addresses.shift());
      this.#ended();
    };
  }

  async #begin() {
    try {
      await this.request('connect', { ...this.#login, deviceFlag: 1, clientTimestamp: Date.now() });
      this.online = true; this.#attempt = 0;
      this.#pings = setInterval(() => this.request('ping').catch(() => {}), PING_EVERY);
      this.#on.online();
    } catch (error) {
      // Not the connection ended, but the server said no: this user is gone. 15 passes: the server could not look him
      // up.
      if (error.code && error.code !== 15) { this.#wanted = false; this.#on.refused(); }
    }
  }

  #ended() {
    clearInterval(this.#pings);
    for (const { reject, timer } of this.#asked.values()) { clearTimeout(timer); reject(new Error('lost')); }
    this.#asked.clear();
    if (this.online) { this.online = false; this.#on.offline(this.#wanted); }
    const pause = PAUSES[Math.min(this.#attempt++, PAUSES.length - 1)];
    if (this.#wanted) this.#timer = setTimeout(() => this.#dial(), pause * (0.75 + Math.random() / 2));
  }

  #read(text) {
    this.#on.frame('←', text);
    const { id, method, params, result, error } = JSON.parse(text);
    const asked = this.#asked.get(id);
    if (asked) {
      clearTimeout(asked.timer); this.#asked.delete(id);
      if (error) asked.reject(Object.assign(new Error(error.message), error)); else asked.resolve(result);
    } else if (method === 'recv') {
      // Without this the server sends a stored message again.
      const { messageId, messageSeq } = params;
      if (messageSeq) this.#write({ jsonrpc: '2.0', method: 'recvack', params: { messageId, messageSeq } });
      this.#on.recv(params);
    } else if (method === 'event') {
      this.#on.event({ ...params, data: JSON.parse(params.data) });
    }
  }
}
