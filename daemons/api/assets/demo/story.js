// What became of the last message that was on its way while a part of the server was dead. Only lengths are told, each
// taken by one clock: two that were heard of over different connections say nothing about their order. If this page has
// killed the part, the lengths of a message written after that also begin with the kill. Otherwise a message could seem
// to arrive while the part that it needs was still dead.

/** A death that is heard of later was not caused by the kill. Unit: ms. */
const SEEN_WITHIN = 1000;

export class Story {
  /** Parts that are dead, with the time at which this page killed them. */
  #dead = new Map(); #killed = new Map(); #last = null;
  /** The message that is told: when its lengths begin (`since`), when it was `stored` and `got`, and `deaths` of parts. */
  told = null;

  /** This page kills a part. */
  kill(name, at) { this.#killed.set(name, at); }

  /** A part is dead, or back `after` so long. Unit: ms. */
  part(name, isDead, after, at) {
    if (isDead === this.#dead.has(name)) return;
    if (isDead) {
      const killed = this.#killed.get(name);
      this.#dead.set(name, at - killed < SEEN_WITHIN ? killed : Infinity);
      if (this.#last && !this.#last.got) this.#tell(name);
    } else {
      this.#dead.delete(name);
      for (const death of this.told?.deaths ?? []) if (death.name === name) death.after ??= after;
    }
  }

  #tell(name) { this.#last.deaths.push({ name }); this.told = this.#last; }

  /** A message was `written`, `stored` or `got`. */
  step(what, no, at) {
    if (what === 'written') {
      this.#last = { no, deaths: [], since: Math.min(at, ...this.#dead.values()) };
      for (const name of this.#dead.keys()) this.#tell(name);
    }
    for (const message of [this.#last, this.told]) if (message?.no === no) message[what] ??= at;
  }

  /** What is known, each with its length; `undefined`: it lasts. */
  events() {
    const { since, written, stored, got, deaths } = this.told;
    return [
      ...deaths.map(({ name, after }) => ({ what: 'dead', name, ms: after })),
      // Times count from the kill. So a message that was written later says when.
      ...[['written', written > since ? written : undefined], ['stored', stored], ['got', got]].filter(([, at]) => at !== undefined).map(([what, at]) => ({ what, name: '', ms: at - since })),
    ];
  }

  /** `say`: chooses the text in the reader's language. */
  draw(box, say) {
    box.hidden = !this.told;
    if (!this.told) return;
    const names = { dead: say('was dead for', '中断'), written: say('written after', '写入于'), stored: say('acknowledged after', '确认用时'), got: say('delivered after', '送达用时') };
    box.querySelector('ol').replaceChildren(...this.events().map(({ what, name, ms }) => {
      const line = document.createElement('li'), time = document.createElement('span');
      const text = ms === undefined ? say('is dead', '已中断') : names[what];
      if (ms !== undefined) time.textContent = say(`${(ms / 1000).toFixed(2)} s`, `${(ms / 1000).toFixed(2)} 秒`);
      line.append(`${name} ${text}`.trim(), time);
      return line;
    }));
  }
}
