// A client of the server: JSON-RPC over one WebSocket (docs/reference/client.md, section 14). It keeps itself connected
// and knows nothing of chats.

/** Delays before successive attempts to connect. */
const RECONNECT_DELAYS_MS = [0, 300, 1000, 2000, 5000];
const OPEN_TIMEOUT_MS = 3000;
const PING_INTERVAL_MS = 25_000;
/** The server always answers a `send` within 5 s. */
const RESPONSE_TIMEOUT_MS = 8_000;

const decoder = new TextDecoder();
export const decodeText = (base64) => decoder.decode(Uint8Array.from(atob(base64), (char) => char.charCodeAt(0)));
/** Payloads come in base64 of UTF-8; ours are JSON. */
export const decode = (base64) => {
  try { return JSON.parse(decodeText(base64)) ?? {}; } catch { return {}; }
};
export const encode = (payload) => btoa(String.fromCharCode(...new TextEncoder().encode(JSON.stringify(payload))));

export class Client {
  #addresses; #credentials; #on;
  #socket = null; #pending = new Map(); #lastId = 0; #attempt = 0; #shouldConnect = false; #reconnectTimer; #pingTimer;
  online = false;

  /**
   * addresses: of the gateway, the best one first. login: `uid`, `token`, `deviceId`.
   * on: `online()`, `offline(lost)`, `refused()`, `recv(message)`, `event(event)`, `frame(direction, text)`.
   */
  constructor(addresses, credentials, on) {
    this.#addresses = [...addresses]; this.#credentials = credentials; this.#on = on;
  }

  open() { this.#shouldConnect = true; this.#attempt = 0; this.#dial(); }

  close() { this.#shouldConnect = false; clearTimeout(this.#reconnectTimer); this.#socket?.close(); }

  /** Sends a request. Fails on a refusal, or on a disconnect, after which the outcome is unknown. */
  request(method, params = {}) {
    return new Promise((resolve, reject) => {
      const id = String(++this.#lastId);
      const timer = setTimeout(() => this.#socket?.close(), RESPONSE_TIMEOUT_MS);
      this.#pending.set(id, { resolve, reject, timer });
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
    clearTimeout(this.#reconnectTimer);
    if (!this.#shouldConnect || this.#socket) return;
    let socket;
    try { socket = this.#socket = new WebSocket(this.#addresses[0]); } catch {
      // Invalid address.
      this.#addresses.shift();
      return this.#addresses.length ? this.#dial() : undefined;
    }
    let opened = false;
    // A firewall may drop the attempt silently.
    const openTimer = setTimeout(() => socket.close(), OPEN_TIMEOUT_MS);
    socket.onopen = () => { opened = true; clearTimeout(openTimer); this.#logIn(); };
    socket.onmessage = ({ data }) => this.#onFrame(data);
    socket.onclose = () => {
      this.#socket = null;
      clearTimeout(openTimer);
      // If this address never worked, try the next.
      if (!opened) this.#addresses.push(this.#addresses.shift());
      this.#onClose();
    };
  }

  async #logIn() {
    try {
      await this.request('connect', { ...this.#credentials, deviceFlag: 1, clientTimestamp: Date.now() });
      this.online = true; this.#attempt = 0;
      this.#pingTimer = setInterval(() => this.request('ping').catch(() => {}), PING_INTERVAL_MS);
      this.#on.online();
    } catch (error) {
      // The login was refused for good. Only reason 15 is temporary.
      if (error.code && error.code !== 15) { this.#shouldConnect = false; this.#on.refused(); }
    }
  }

  #onClose() {
    clearInterval(this.#pingTimer);
    for (const { reject, timer } of this.#pending.values()) { clearTimeout(timer); reject(new Error('lost')); }
    this.#pending.clear();
    if (this.online) { this.online = false; this.#on.offline(this.#shouldConnect); }
    const delay = RECONNECT_DELAYS_MS[Math.min(this.#attempt++, RECONNECT_DELAYS_MS.length - 1)];
    if (this.#shouldConnect) this.#reconnectTimer = setTimeout(() => this.#dial(), delay * (0.75 + Math.random() / 2));
  }

  #onFrame(text) {
    this.#on.frame('←', text);
    const { id, method, params, result, error } = JSON.parse(text);
    const pending = this.#pending.get(id);
    if (pending) {
      clearTimeout(pending.timer); this.#pending.delete(id);
      if (error) pending.reject(Object.assign(new Error(error.message), error)); else pending.resolve(result);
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
