// One user's view of a conversation, ordered by `messageSeq`. Gaps are filled from the history.

import { isMentioned } from './mentions.js';
import { Reactions } from './reactions.js';

/** Older messages leave the page; the server keeps them. */
const MESSAGES_MAX = 2000;
/** `type` of payloads. */
const TEXT = 1, RECALL = 1999;

export class Conversation {
  /** Stored messages by sequence; pending ones by `client_msg_no`. */
  #log = new Map(); #pending = new Map(); #streams = new Map(); #olderUnread = 0;
  /** Newest versions of edited messages, by sequence. An edit may arrive before its message. */
  #edits = new Map();
  /** Sequences of expired messages, which a late response must not bring back. */
  #removed = new Set();
  /** Cursor for `/channel/messageupdates`; "0" asks for all edits. */
  cursor = '0';
  /** Everything up to here has come. */
  completeSeq = 0;
  /** The user has read up to here. */
  readSeq = 0;
  /** `mention_seq` of the last sync. Its message may be older than the loaded ones. */
  syncedMentionSeq = 0;
  /** Response of `/message/readers` for the user's newest message. */
  readers = null;
  reactions = new Reactions();

  constructor(me) { this.me = me; }

  /** An outgoing message without a sequence. */
  addPending(message) { this.#pending.set(message.no, message); }

  /** A stored message: `{seq, id, no, from, time, version, payload, stream, expire}`. It may come twice, and late. */
  add(message) {
    this.#pending.delete(message.no);
    if (message.from === this.me) this.readSeq = Math.max(this.readSeq, message.seq);
    if (this.#removed.has(message.seq)) return;
    if (message.version) this.edit(message);
    const existing = this.#log.get(message.seq);
    if (existing) {
      // Streamed text only grows.
      if (message.stream?.text.length >= existing.stream?.text.length) existing.stream = message.stream;
      return;
    }
    if (message.stream) this.#streams.set(message.no, message);
    this.#log.set(message.seq, message);
    this.markComplete(this.completeSeq);
    trim(this.#log);
  }

  /** A new version of a message: it was edited or recalled, or its stream has ended. */
  edit(message) {
    if (message.version > (this.#edits.get(message.seq)?.version ?? 0)) this.#edits.set(message.seq, message);
    trim(this.#edits);
  }

  /** Removes a message. Returns whether the server must be asked for the unread count or the mention. */
  remove(seq) {
    this.#removed.add(seq);
    trim(this.#removed);
    this.#edits.delete(seq);
    const wasLoaded = this.#log.delete(seq);
    return seq > this.readSeq && (seq === this.syncedMentionSeq || (!wasLoaded && this.#olderUnread > 0));
  }

  isRemoved(seq) { return this.#removed.has(seq); }

  get seqs() { return [...this.#log.keys()]; }

  get hasExpiring() { return [...this.#log.values()].some((message) => message.expire); }

  /** The history is complete up to here; gaps are deleted messages. */
  markComplete(upTo) {
    this.completeSeq = Math.max(this.completeSeq, upTo);
    while (this.#log.has(this.completeSeq + 1) || this.isRemoved(this.completeSeq + 1)) this.completeSeq++;
  }

  /** Newest sequence that is here. */
  get lastSeq() { return Math.max(this.completeSeq, ...this.#log.keys()); }

  /** Oldest sequence that is here. */
  get firstSeq() { return Math.min(this.lastSeq + 1, ...this.#log.keys()); }

  /** Whether a message is too old to be kept on the page. */
  isTooOld(seq) { return seq <= this.lastSeq - MESSAGES_MAX; }

  /** Whether a message is missing. */
  get hasGap() { return this.lastSeq > this.completeSeq; }

  /** Extends or ends a stream. Missed words arrive with the final edit. */
  applyStreamEvent(no, type, payload) {
    const stream = this.#streams.get(no)?.stream;
    if (stream && type === 'stream.delta') stream.text += payload?.delta ?? '';
    else if (stream) stream.open = false;
  }

  /** Unread messages that are not loaded. */
  setServerUnread(unread) {
    const loaded = [...this.#log.values()].filter((message) => message.seq > this.readSeq && message.from !== this.me).length;
    this.#olderUnread = Math.max(0, unread - loaded);
  }

  markRead() { const hasAdvanced = this.completeSeq > this.readSeq; this.readSeq = Math.max(this.readSeq, this.completeSeq); this.#olderUnread = 0; return hasAdvanced; }

  get unread() {
    let count = this.#olderUnread;
    for (const message of this.#log.values()) if (message.seq > this.readSeq && message.from !== this.me && isLine(message.payload)) count++;
    return count;
  }

  /** Sequence of the first unread mention, or 0. */
  get mentionSeq() {
    if (this.syncedMentionSeq > this.readSeq) return this.syncedMentionSeq;
    return this.lines.find((line) => line.mentionsMe && line.seq > this.readSeq)?.seq ?? 0;
  }

  /** Stored messages with edits and reactions, then pending ones. */
  get lines() {
    const lines = new Map();
    for (const seq of [...this.#log.keys()].sort((a, b) => a - b)) {
      const { id, no, from, time, version = 0, payload, stream, expire } = this.#edits.get(seq) ?? this.#log.get(seq);
      if (isLine(payload)) {
        const text = stream?.text || payload.content, recalled = payload.type === RECALL;
        // The end of a stream also raises the version, but is no edit for the reader.
        const edited = version > 0 && !recalled && !stream?.text;
        const mentionsMe = from !== this.me && !recalled && isMentioned(payload.mention, this.me);
        const reactions = recalled ? [] : this.reactions.summary(seq);
        lines.set(no, { id, no, from, seq, time, version, text, recalled, edited, mentionsMe, open: stream?.open ?? false, reactions, expire });
      }
    }
    const pending = [...this.#pending.values()].filter(({ payload }) => isLine(payload));
    return [...lines.values(), ...pending.map(({ no, from, time, payload, refused, expire }) => ({ no, from, seq: 0, time, text: payload.content, reactions: [], refused, expire }))];
  }

  /** Sequence of the user's newest stored message, unless all have read it. */
  get seqAwaitingReaders() {
    const seq = this.lines.findLast((line) => line.from === this.me)?.seq, { readers } = this;
    return readers?.message_seq === seq && readers?.readed_count && !readers.unread_count ? 0 : seq;
  }
}

function isLine({ type }) { return type === TEXT || type === RECALL; }

function trim(bySeq) { if (bySeq.size > MESSAGES_MAX) bySeq.delete(Math.min(...bySeq.keys())); }
