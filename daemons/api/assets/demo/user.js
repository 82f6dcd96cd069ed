// A user of the demo: a client, its conversations, and the messages that are not stored yet.

import { Client, decode, decodeText, encode } from './client.js';
import { Conversation } from './conversation.js';
import { parseMention } from './mentions.js';
import * as payloads from './payloads.js';
import { FOREVER, Settings } from './settings.js';
import { names } from './texts.js';

/** SENDACK: the message was not stored for a temporary reason (section 7 of the client protocol). */
const RETRYABLE_REASONS = new Set([15, 22]);
/** No event reports new readers, so the page polls. An app with many users polls every 5 s. */
const READERS_POLL_MS = 1000;
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const randomId = () => Array.from(crypto.getRandomValues(new Uint8Array(8)), (byte) => byte.toString(16).padStart(2, '0')).join('');

export class User {
  #session; #backend; #on; #client; #settings;
  /** Pending messages, oldest first. They survive a reload. */
  #outbox; #sending = false; #filling = new Set(); #timers = new Map(); #typingSentAt = 0; #typingTimer;
  #syncCount = 0; #reactionNotices = 0;
  typing = null;
  /** Error code of the last edit, reaction, mute or pin, if it was refused. */
  changeError = null;
  /** Whether the open chat is visible. A phone shows only one user, and search results cover the chat. */
  isVisible = () => true;

  /**
   * on: `changed()`, `disconnected()`, `sessionEnded()`, `frame(direction, text)`, `stored(user, key, payload, seq)`,
   * `record(step, no)`: a message was written, stored or got.
   */
  constructor(who, { session, addresses, backend, on }) {
    this.who = who;
    this.open = this.peer = who === 'ann' ? 'ben' : 'ann';
    this.#session = session; this.#backend = backend; this.#on = on;
    this.uid = this.#idFor(who);
    this.conversations = Object.fromEntries([this.peer, 'team', 'assistant'].map((key) => [key, new Conversation(this.uid)]));
    this.#outbox = JSON.parse(sessionStorage.getItem(`demo.out.${who}`) ?? '[]');
    for (const message of this.#outbox) this.conversations[message.key].addPending(message);
    this.#settings = new Settings(() => backend.settings(who), on.changed);
    const login = { uid: this.uid, token: backend.key, deviceId: randomId() };
    this.#client = new Client(addresses, login, {
      online: () => this.#onOnline(),
      offline: (isUnexpected) => { if (isUnexpected) on.disconnected(); on.changed(); },
      refused: on.sessionEnded,
      recv: (message) => this.#onRecv(message),
      event: (event) => this.#onEvent(event),
      frame: on.frame,
    });
    this.#pollReaders();
  }

  #idFor(who) { return `demo-${who}-${this.#session}`; }
  #channel(key) { return { channelId: this.#idFor(key), channelType: key === 'team' ? 2 : 1 }; }
  #conversationKey(channel) { return channel.split('-')[1]; }

  get online() { return this.#client.online; }
  get pendingCount() { return this.#outbox.length; }
  get unread() { return Object.entries(this.conversations).reduce((sum, [key, { unread }]) => this.settings(key).isMuted ? sum : sum + unread, 0); }
  connect() { this.#client.open(); }
  disconnect() { this.#client.close(); }

  settings(key) { return this.#settings.get(this.#idFor(key)); }
  toggleMute(key) { this.#changeSettings(key, { muted_until: this.settings(key).isMuted ? 0 : FOREVER }); }
  togglePin(key) { this.#changeSettings(key, { pinned_at: this.settings(key).pinnedAt ? 0 : Math.floor(Date.now() / 1000) }); }

  async #changeSettings(key, body) {
    this.changeError = await this.#backend.changeSettings(this.who, key, body).then(() => null, ({ code }) => code);
    await this.#settings.reload();
  }

  // Writing.

  textPayload(text) { return payloads.text(text, parseMention(text, (who) => this.#idFor(who))); }

  /** Stores a message in a conversation: now, or when there is a connection. `expire`: its lifetime in s. Returns its `client_msg_no`. */
  sendMessage(key, payload, expire = 0) {
    const message = { no: randomId(), key, from: this.uid, time: Date.now() / 1000, payload, expire };
    this.#outbox.push(message);
    this.#saveOutbox();
    this.conversations[key].addPending(message);
    this.#on.record('written', message.no);
    this.#on.changed();
    this.#flushOutbox();
    return message.no;
  }

  /** Replaces the payload of a stored message. The version detects concurrent edits. */
  async edit(key, { id, version }, payload) {
    const body = { message_id: id, expected_version: String(version), request_id: randomId(), payload: encode(payload) };
    this.changeError = await this.#backend.update(this.who, key, body).then(() => null, ({ code }) => code);
    await this.#syncEdits(key);
  }

  recall(key, line) { return this.edit(key, line, payloads.recall(this.uid, names[this.who])); }

  /** An empty emoji clears the user's reaction. */
  async react(key, { id, seq }, emoji) {
    this.changeError = await this.#backend.react(this.who, key, { message_id: id, emoji }).then(() => null, ({ code }) => code);
    await this.#readHistory(key, seq);
  }

  /** Sends one at a time to keep the order. A retry has the same number, so it is stored once. */
  async #flushOutbox() {
    if (this.#sending) return;
    this.#sending = true;
    while (this.online && this.#outbox.length) {
      const message = this.#outbox[0], { no, key, payload, expire } = message;
      const frame = { ...this.#channel(key), clientMsgNo: no, header: { redDot: true }, payload, expire };
      const response = await this.#client.request('send', frame).catch(({ code }) => code && { reasonCode: code });
      if (!response) break;
      if (RETRYABLE_REASONS.has(response.reasonCode)) { await sleep(300); continue; }
      this.#outbox.shift();
      this.#saveOutbox();
      if (response.reasonCode === 1) {
        this.conversations[key].add({ ...message, seq: response.messageSeq, id: response.messageId });
        this.#scheduleFill(key);
        this.#on.record('stored', no);
        this.#on.stored(this, key, payload, response.messageSeq);
      } else message.refused = response.reasonCode;
      this.#on.changed();
    }
    this.#sending = false;
  }

  #saveOutbox() { sessionStorage.setItem(`demo.out.${this.who}`, JSON.stringify(this.#outbox)); }

  notifyTyping() {
    if (this.open === 'assistant' || Date.now() - this.#typingSentAt < 2000) return;
    this.#typingSentAt = Date.now();
    // Not stored; only online users get it.
    this.#client.tell('send', { ...this.#channel(this.open), header: { noPersist: true }, payload: payloads.typing() });
  }

  // Reading.

  async #onOnline() {
    this.#on.changed();
    this.#client.tell('event', { type: 'message_updates.enable' });
    this.#settings.reload();
    this.#flushOutbox();
    // Commands are not repeated, so look for messages that have expired meanwhile.
    const expiring = Object.keys(this.conversations).filter((key) => this.conversations[key].hasExpiring);
    await Promise.allSettled(expiring.map((key) => this.#reload(key)));
    await this.#syncChats();
    this.#reload(this.open);
  }

  async #syncChats() {
    const request = ++this.#syncCount;
    for (const { channel_id, last_msg_seq, readed_to_msg_seq, unread, mention_seq = 0, recents } of await this.#backend.conversations(this.who)) {
      const key = this.#conversationKey(channel_id), conversation = this.conversations[key], first = conversation.completeSeq === 0;
      conversation.readSeq = Math.max(conversation.readSeq, readed_to_msg_seq);
      for (const message of recents.reverse()) conversation.add(fromHistory(message));
      if (first) conversation.markComplete(last_msg_seq); else await this.#fillGaps(key);
      // A newer request has newer counts.
      if (request !== this.#syncCount) return;
      conversation.setServerUnread(unread);
      conversation.syncedMentionSeq = mention_seq;
      this.#scheduleRead(key);
    }
    this.#on.changed();
  }

  #onRecv({ messageSeq: seq, messageId: id, clientMsgNo: no, fromUid: from, timestamp: time, channelId, payload, setting, expire }) {
    const key = this.#conversationKey(channelId), conversation = this.conversations[key], content = decode(payload);
    if (content.cmd === 'conversationSettings' && from === this.uid) this.#settings.reload();
    if (content.cmd === 'unreadClear' && from === this.uid) this.#onUnreadClear(content.param);
    // Users can send commands too. Those of the server have no sender.
    if (content.cmd === 'syncMessageReaction' && !from) this.#onReactions(content.param);
    if (content.cmd === 'messagesExpired' && !from) this.#remove(this.#conversationKey(content.param.channel_id), content.param.message_seqs);
    if (!conversation) return;
    if (seq) {
      this.#on.record('got', no);
      conversation.add({ seq, id, no, from, time, expire, payload: content, stream: setting?.stream && { text: '', open: true } });
      this.typing = null;
      this.#scheduleFill(key);
      this.#scheduleRead(key);
    } else if (content.cmd === 'typing') {
      this.typing = { key, from };
      clearTimeout(this.#typingTimer);
      this.#typingTimer = setTimeout(() => { this.typing = null; this.#on.changed(); }, 3000);
    }
    this.#on.changed();
  }

  /** A device of this user has read a chat. If it was this one, the counts agree. */
  #onUnreadClear({ channel_id, unread }) {
    if (this.conversations[this.#conversationKey(channel_id)]?.unread > unread) this.#syncChats();
  }

  #onEvent({ type, data }) {
    // From now on the server reports edits. Fetch those that were made before.
    if (type === 'message_updates.ready') for (const key of Object.keys(this.conversations)) this.#syncEdits(key);
    else if (type === 'message_updated') this.#syncEdits(this.#conversationKey(data.channel_id));
    else this.conversations.assistant.applyStreamEvent(data.client_msg_no, type, data.payload);
    this.#on.changed();
  }

  /** Fetches the messages that were edited since the last call. The event `message_updated` carries no text. */
  async #syncEdits(key) {
    const conversation = this.conversations[key];
    for (let more = Boolean(conversation); more;) {
      const page = await this.#backend.updates(this.who, key, { update_cursor: conversation.cursor });
      for (const message of page.updates) conversation.edit(fromHistory(message));
      // An edit can add or remove a mention, also in a message that is not loaded.
      if (page.updates.some((message) => message.message_seq > conversation.readSeq)) this.#syncChats();
      conversation.cursor = page.reset_required ? '0' : page.next_update_cursor;
      more = page.more || page.reset_required;
    }
    this.#on.changed();
  }

  /** The command has the changes, unless they are many. A closed chat fetches them when it is opened. */
  #onReactions(notice) {
    const key = this.#conversationKey(notice.channel_id);
    this.#reactionNotices++;
    if (notice.totals) this.conversations[key]?.reactions.apply(notice, this.uid);
    else if (key === this.open) this.#reload(key);
    this.#on.changed();
  }

  #remove(key, seqs) {
    if (seqs.filter((seq) => this.conversations[key]?.remove(seq)).length) this.#syncChats();
    this.#on.changed();
  }

  /** Reads one page, with its reactions, and removes the messages that it lacks. Returns its last sequence. */
  async #readHistory(key, from, retries = 2) {
    const conversation = this.conversations[key], { seqs } = conversation, notices = this.#reactionNotices;
    const { messages } = await this.#backend.history(this.who, key, from);
    // A command may have brought newer totals.
    if (retries && notices !== this.#reactionNotices) return this.#readHistory(key, from, retries - 1);
    for (const message of messages) { conversation.add(fromHistory(message)); conversation.reactions.set(message); }
    const last = messages.at(-1)?.message_seq ?? Math.max(from, ...seqs);
    this.#remove(key, seqs.filter((seq) => seq >= from && seq <= last && !messages.some((message) => message.message_seq === seq)));
    return last;
  }

  /** Reads the loaded messages again, or those from `from` to `to`. */
  async #reload(key, from = this.conversations[key].firstSeq, to = this.conversations[key].lastSeq) {
    while (from <= to) from = await this.#readHistory(key, from) + 1;
  }

  async #pollReaders() {
    for (;; await sleep(READERS_POLL_MS)) {
      const key = this.open, conversation = this.conversations[key], seq = this.online && !document.hidden && this.isVisible() && conversation.seqAwaitingReaders;
      if (!seq) continue;
      [conversation.readers] = (await this.#backend.readers(this.who, key, { message_seqs: [seq] })).messages;
      this.#on.changed();
    }
  }

  /** Waits for missing messages, then reads the history. */
  #scheduleFill(key) { if (this.conversations[key].hasGap) this.#schedule(`fill ${key}`, 300, () => this.#fillGaps(key)); }

  async #fillGaps(key) {
    const conversation = this.conversations[key];
    if (this.#filling.has(key)) return;
    this.#filling.add(key);
    while (conversation.hasGap) conversation.markComplete(await this.#readHistory(key, conversation.completeSeq + 1));
    this.#filling.delete(key);
    this.#on.changed();
  }

  /** Returns one page of matching messages from all chats, newest first. */
  async search(body, options) {
    const page = await this.#backend.search(this.who, body, options);
    const hits = page.messages.map((message, index) => {
      const { seq, from, time } = fromHistory(message), excerpts = page.excerpts[index];
      return { key: this.#conversationKey(message.channel_id), sender: this.#conversationKey(from) ?? from, seq, time, excerpts };
    });
    return { hits: hits.filter(({ key }) => this.conversations[key]), nextCursor: page.next_cursor, searchedUntil: page.searched_until };
  }

  /** Loads older messages, back to one that a search has found. */
  async loadBackTo(key, seq) {
    const conversation = this.conversations[key];
    if (!conversation.isTooOld(seq)) await this.#reload(key, seq, conversation.firstSeq - 1);
  }

  show(key) {
    this.open = key;
    this.typing = this.changeError = null;
    // Events are not repeated, so one may have been lost.
    if (this.online) this.#syncEdits(key);
    if (this.online && key !== 'assistant') this.#reload(key);
    this.#scheduleRead(key);
    this.#on.changed();
  }

  /** Reports the read position. */
  read(key) {
    const conversation = this.conversations[key];
    if (this.online && conversation.markRead()) this.#backend.read(this.who, key, conversation.readSeq);
    this.#on.changed();
  }

  /** Reads the conversation in a moment, if somebody sees it. */
  #scheduleRead(key) { this.#schedule(`read ${key}`, 250, () => { if (this.open === key && this.isVisible()) this.read(key); }); }

  /** Runs `action` after `ms`. Calls with the same name in the meantime are coalesced. */
  #schedule(name, ms, action) {
    if (!this.#timers.has(name)) this.#timers.set(name, setTimeout(() => { this.#timers.delete(name); action(); }, ms));
  }
}

/** Converts a message of the history for `Conversation`. */
function fromHistory({ message_seq: seq, message_idstr: id, client_msg_no: no, from_uid: from, timestamp: time, version, payload, setting, stream_data, end, expire }) {
  const stream = { text: decodeText(stream_data ?? ''), open: !end && !version && Date.now() / 1000 - time < 60 };
  return { seq, id, no, from, time, expire, version: Number(version ?? 0), payload: decode(payload), stream: setting & 2 ? stream : undefined };
}
