// One conversation as one of its people sees it. `messageSeq` decides the order; a number that is missing is fetched
// from the history.

/** Older messages leave the page; the server keeps them. */
const KEPT = 2000;
/** `type` of payloads. */
const TEXT = 1, RECALL = 1999;

export class Talk {
  /** Stored messages by their sequence, and those that wait for one, by their client number. */
  #log = new Map(); #waiting = new Map(); #streams = new Map(); #older = 0;
  /** Newest versions of edited messages, by sequence. An edit may arrive before its message. */
  #edits = new Map();
  /** Cursor for `/channel/messageupdates`; "0" asks for all edits. */
  cursor = '0';
  /** Everything up to here has come. */
  got = 0;
  /** The person has read up to here. */
  read = 0;
  /** Answer of `/message/readers` for the person's newest message. */
  readers = null;

  constructor(me) { this.me = me; }

  /** A message that was written here and has no place yet. */
  wait(message) { this.#waiting.set(message.no, message); }

  /** A stored message: `{seq, id, no, from, time, version, payload, stream}`. It may come twice, and late. */
  take(message) {
    this.#waiting.delete(message.no);
    if (message.from === this.me) this.read = Math.max(this.read, message.seq);
    if (message.version) this.edit(message);
    const known = this.#log.get(message.seq);
    if (known) {
      // Of a text that grows the longer one is the newer one.
      if (message.stream?.text.length >= known.stream?.text.length) known.stream = message.stream;
      return;
    }
    if (message.stream) this.#streams.set(message.no, message);
    this.#log.set(message.seq, message);
    this.whole(this.got);
    trim(this.#log);
  }

  /** A new version of a message: it was edited or recalled, or its stream has ended. */
  edit(message) {
    if (message.version > (this.#edits.get(message.seq)?.version ?? 0)) this.#edits.set(message.seq, message);
    trim(this.#edits);
  }

  /** The history has nothing else up to here: numbers without a message are of deleted ones. */
  whole(upTo) {
    this.got = Math.max(this.got, upTo);
    while (this.#log.has(this.got + 1)) this.got++;
  }

  /** Newest sequence that is here. */
  get last() { return Math.max(this.got, ...this.#log.keys()); }

  /** There is a message behind one that has not come. */
  get torn() { return this.last > this.got; }

  /** The text of a stream message grows, or ends. Words that were missed come with the edit that follows its end. */
  grow(no, type, payload) {
    const stream = this.#streams.get(no)?.stream;
    if (stream && type === 'stream.delta') stream.text += payload?.delta ?? '';
    else if (stream) stream.open = false;
  }

  /** What the server counts as unread beyond the messages that are here. */
  older(unread) {
    const here = [...this.#log.values()].filter((message) => message.seq > this.read && message.from !== this.me).length;
    this.#older = Math.max(0, unread - here);
  }

  seen() { const news = this.got > this.read; this.read = Math.max(this.read, this.got); this.#older = 0; return news; }

  get unread() {
    let count = this.#older;
    for (const message of this.#log.values()) if (message.seq > this.read && message.from !== this.me && isLine(message.payload)) count++;
    return count;
  }

  /** Messages in their order, each in its newest version and with its reactions; then those that wait. */
  get lines() {
    const lines = new Map();
    for (const seq of [...this.#log.keys()].sort((a, b) => a - b)) {
      const { id, no, from, time, version = 0, payload, stream } = this.#edits.get(seq) ?? this.#log.get(seq);
      if (isLine(payload)) {
        const text = stream?.text || payload.content, gone = payload.type === RECALL;
        // The end of a stream also raises the version, but is no edit for the reader.
        const edited = version > 0 && !gone && !stream?.text;
        lines.set(no, { id, no, from, seq, time, version, text, gone, edited, open: stream?.open ?? false, signs: {} });
      } else if (payload.cmd === 'react' && lines.has(payload.param?.no)) lines.get(payload.param.no).signs[from] = payload.param.sign;
    }
    const waiting = [...this.#waiting.values()].filter(({ payload }) => isLine(payload));
    return [...lines.values(), ...waiting.map(({ no, from, time, payload, refused }) => ({ no, from, seq: 0, time, text: payload.content, signs: {}, refused }))];
  }

  /** Sequence of the person's newest message, if it is stored and somebody may not have read it yet. */
  get awaitsReaders() {
    const seq = this.lines.findLast((line) => line.from === this.me)?.seq, { readers } = this;
    return readers?.message_seq === seq && readers?.readed_count && !readers.unread_count ? 0 : seq;
  }
}

function isLine({ type }) { return type === TEXT || type === RECALL; }

function trim(bySeq) { if (bySeq.size > KEPT) bySeq.delete(Math.min(...bySeq.keys())); }
