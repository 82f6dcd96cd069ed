// A person of the demo: a client, its conversations, and the messages that are not stored yet.

import { Client, decode, decodeText, encode } from './client.js';
import * as payloads from './payloads.js';
import { Talk } from './talk.js';
import { names } from './texts.js';

/** SENDACK: the message was not stored for a reason that passes (section 7 of the client protocol). */
const PASSING = new Set([15, 22]);
/** No event reports new readers, so the page polls. An app with many users polls every 5 s. Unit: ms. */
const READERS_EVERY = 1000;
const pause = (ms) => new Promise((done) => setTimeout(done, ms));
const number = () => Array.from(crypto.getRandomValues(new Uint8Array(8)), (byte) => byte.toString(16).padStart(2, '0')).join('');

export class Person {
  #session; #backend; #on; #client;
  /** Messages on their way, the oldest first. They outlive a reload. */
  #out; #sending = false; #filling = new Set(); #timers = new Map(); #typed = 0; #typing;
  typing = null;
  /** Error code of the last edit, if it was refused. */
  refusedEdit = null;
  /** Whether somebody sees this person: on a phone one of the two is behind the other. */
  watched = () => true;

  /**
   * on: `changed()`, `lost()`, `over()`, `frame(way, text)`, `stored(person, key, payload, seq)`, `step(what, no)`: a message was written, stored or got.
   */
  constructor(who, { session, addresses, backend, on }) {
    this.who = who;
    this.open = this.other = who === 'ann' ? 'ben' : 'ann';
    this.#session = session; this.#backend = backend; this.#on = on;
    this.uid = this.#name(who);
    this.talks = Object.fromEntries([this.other, 'team', 'assistant'].map((key) => [key, new Talk(this.uid)]));
    this.#out = JSON.parse(sessionStorage.getItem(`demo.out.${who}`) ?? '[]');
    for (const message of this.#out) this.talks[message.key].wait(message);
    const login = { uid: this.uid, token: backend.key, deviceId: number() };
    this.#client = new Client(addresses, login, {
      online: () => this.#online(),
      offline: (lost) => { if (lost) on.lost(); on.changed(); },
      refused: on.over,
      recv: (message) => this.#recv(message),
      event: (event) => this.#event(event),
      frame: on.frame,
    });
    this.#pollReaders();
  }

  #name(who) { return `demo-${who}-${this.#session}`; }
  #channel(key) { return { channelId: this.#name(key), channelType: key === 'team' ? 2 : 1 }; }
  #keyOf(channel) { return channel.split('-')[1]; }

  get online() { return this.#client.online; }
  get waiting() { return this.#out.length; }
  get unread() { return Object.values(this.talks).reduce((sum, talk) => sum + talk.unread, 0); }
  connect() { this.#client.open(); }
  disconnect() { this.#client.close(); }

  // Writing.

  /** Stores a message in a conversation: now, or when there is a connection. Returns its client number. */
  say(key, payload) {
    const message = { no: number(), key, from: this.uid, time: Date.now() / 1000, payload };
    this.#out.push(message);
    this.#save();
    this.talks[key].wait(message);
    this.#on.step('written', message.no);
    this.#on.changed();
    this.#send();
    return message.no;
  }

  /** Replaces the payload of a stored message. The version makes the edit fail if somebody else was faster. */
  async edit(key, { id, version }, payload) {
    const body = { message_id: id, expected_version: String(version), request_id: number(), payload: encode(payload) };
    this.refusedEdit = await this.#backend.update(this.who, key, body).then(() => null, ({ code }) => code);
    await this.#syncEdits(key);
  }

  recall(key, line) { return this.edit(key, line, payloads.recall(this.uid, names[this.who])); }

  /** One at a time, so that their order holds whatever fails. After an unknown outcome the same number goes out again: it is stored once. */
  async #send() {
    if (this.#sending) return;
    this.#sending = true;
    while (this.online && this.#out.length) {
      const message = this.#out[0], { no, key, payload } = message;
      const frame = { ...this.#channel(key), clientMsgNo: no, header: { redDot: true }, payload };
      const answer = await this.#client.request('send', frame).catch(({ code }) => code && { reasonCode: code });
      if (!answer) break;
      if (PASSING.has(answer.reasonCode)) { await pause(300); continue; }
      this.#out.shift();
      this.#save();
      if (answer.reasonCode === 1) {
        this.talks[key].take({ ...message, seq: answer.messageSeq, id: answer.messageId });
        this.#whole(key);
        this.#on.step('stored', no);
        this.#on.stored(this, key, payload, answer.messageSeq);
      } else message.refused = answer.reasonCode;
      this.#on.changed();
    }
    this.#sending = false;
  }

  #save() { sessionStorage.setItem(`demo.out.${this.who}`, JSON.stringify(this.#out)); }

  types() {
    if (this.open === 'assistant' || Date.now() - this.#typed < 2000) return;
    this.#typed = Date.now();
    // For those who are online, and nobody's history.
    this.#client.tell('send', { ...this.#channel(this.open), header: { noPersist: true }, payload: payloads.typing() });
  }

  // Reading.

  async #online() {
    this.#on.changed();
    this.#client.tell('event', { type: 'message_updates.enable' });
    this.#send();
    for (const { channel_id, last_msg_seq, readed_to_msg_seq, unread, recents } of await this.#backend.conversations(this.who)) {
      const key = this.#keyOf(channel_id), talk = this.talks[key], first = talk.got === 0;
      talk.read = Math.max(talk.read, readed_to_msg_seq);
      for (const message of recents.reverse()) talk.take(stored(message));
      if (first) talk.whole(last_msg_seq); else await this.#fill(key);
      talk.older(unread);
      this.#look(key);
    }
    this.#on.changed();
  }

  #recv({ messageSeq: seq, messageId: id, clientMsgNo: no, fromUid: from, timestamp: time, channelId, payload, setting }) {
    const key = this.#keyOf(channelId), talk = this.talks[key], content = decode(payload);
    if (!talk) return;
    if (seq) {
      this.#on.step('got', no);
      talk.take({ seq, id, no, from, time, payload: content, stream: setting?.stream && { text: '', open: true } });
      this.typing = null;
      this.#whole(key);
      this.#look(key);
    } else if (content.cmd === 'typing') {
      this.typing = { key, from };
      clearTimeout(this.#typing);
      this.#typing = setTimeout(() => { this.typing = null; this.#on.changed(); }, 3000);
    }
    this.#on.changed();
  }

  #event({ type, data }) {
    // From now on the server reports edits. Fetch those that were made before.
    if (type === 'message_updates.ready') for (const key of Object.keys(this.talks)) this.#syncEdits(key);
    else if (type === 'message_updated') this.#syncEdits(this.#keyOf(data.channel_id));
    else this.talks.assistant.grow(data.client_msg_no, type, data.payload);
    this.#on.changed();
  }

  /** Fetches the messages that were edited since the last call. The event `message_updated` carries no text. */
  async #syncEdits(key) {
    const talk = this.talks[key];
    for (let more = Boolean(talk); more;) {
      const page = await this.#backend.updates(this.who, key, { update_cursor: talk.cursor });
      for (const message of page.updates) talk.edit(stored(message));
      talk.cursor = page.reset_required ? '0' : page.next_update_cursor;
      more = page.more || page.reset_required;
    }
    this.#on.changed();
  }

  async #pollReaders() {
    for (;; await pause(READERS_EVERY)) {
      const key = this.open, talk = this.talks[key], seq = this.online && !document.hidden && this.watched() && talk.awaitsReaders;
      if (!seq) continue;
      [talk.readers] = (await this.#backend.readers(this.who, key, { message_seqs: [seq] })).messages;
      this.#on.changed();
    }
  }

  /** A number that is missing may still be on its way; then the history has it. */
  #whole(key) { if (this.talks[key].torn) this.#soon(`fill ${key}`, 300, () => this.#fill(key)); }

  async #fill(key) {
    const talk = this.talks[key];
    if (this.#filling.has(key)) return;
    this.#filling.add(key);
    while (talk.torn) {
      const { messages } = await this.#backend.history(this.who, key, talk.got + 1);
      for (const message of messages) talk.take(stored(message));
      talk.whole(messages.at(-1)?.message_seq ?? talk.last);
    }
    this.#filling.delete(key);
    this.#on.changed();
  }

  show(key) {
    this.open = key;
    this.typing = this.refusedEdit = null;
    // Events are not repeated, so one may have been lost.
    if (this.online) this.#syncEdits(key);
    this.#look(key);
    this.#on.changed();
  }

  /** Reports the read position. */
  read(key) {
    const talk = this.talks[key];
    if (this.online && talk.seen()) this.#backend.read(this.who, key, talk.read);
    this.#on.changed();
  }

  /** Reads the conversation in a moment, if somebody sees it. */
  #look(key) { this.#soon(`look ${key}`, 250, () => { if (this.open === key && this.watched()) this.read(key); }); }

  /** Does something in a moment; what asks for it meanwhile is served with it. */
  #soon(name, ms, act) {
    if (!this.#timers.has(name)) this.#timers.set(name, setTimeout(() => { this.#timers.delete(name); act(); }, ms));
  }
}

/** A message of the history, as `Talk` takes it. */
function stored({ message_seq: seq, message_idstr: id, client_msg_no: no, from_uid: from, timestamp: time, version, payload, setting, stream_data, end }) {
  const stream = { text: decodeText(stream_data ?? ''), open: !end && !version && Date.now() / 1000 - time < 60 };
  return { seq, id, no, from, time, version: Number(version ?? 0), payload: decode(payload), stream: setting & 2 ? stream : undefined };
}
