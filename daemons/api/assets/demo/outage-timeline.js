// Timeline of the last message that was in flight while a process was down. It shows durations, because events of
// different connections have no reliable order. After a kill by this page they count from the kill, so that no message
// seems to arrive during the outage.

/** An outage that is reported later than this was not caused by the kill. */
const DETECT_TIMEOUT_MS = 1000;

export class OutageTimeline {
  /** Processes that are down, with the time at which this page killed them. */
  #downSince = new Map(); #killedAt = new Map(); #lastMessage = null;
  /** The message that is shown: when its durations begin (`since`), when it was `stored` and `got`, its `outages`. */
  affected = null;

  /** Records that this page kills a process. */
  kill(name, at) { this.#killedAt.set(name, at); }

  /** Records that a process is down, or up again after `downMs`. */
  setState(name, isDown, downMs, at) {
    if (isDown === this.#downSince.has(name)) return;
    if (isDown) {
      const killedAt = this.#killedAt.get(name);
      this.#downSince.set(name, at - killedAt < DETECT_TIMEOUT_MS ? killedAt : Infinity);
      if (this.#lastMessage && !this.#lastMessage.got) this.#addOutage(name);
    } else {
      this.#downSince.delete(name);
      for (const outage of this.affected?.outages ?? []) if (outage.name === name) outage.downMs ??= downMs;
    }
  }

  #addOutage(name) { this.#lastMessage.outages.push({ name }); this.affected = this.#lastMessage; }

  /** A message was `written`, `stored` or `got`. */
  record(step, no, at) {
    if (step === 'written') {
      this.#lastMessage = { no, outages: [], since: Math.min(at, ...this.#downSince.values()) };
      for (const name of this.#downSince.keys()) this.#addOutage(name);
    }
    for (const message of [this.#lastMessage, this.affected]) if (message?.no === no) message[step] ??= at;
  }

  /** The known events, each with its duration; `undefined`: it has not ended. */
  events() {
    const { since, written, stored, got, outages } = this.affected;
    return [
      ...outages.map(({ name, downMs }) => ({ step: 'dead', name, ms: downMs })),
      // Times count from the kill.
      ...[['written', written > since ? written : undefined], ['stored', stored], ['got', got]].filter(([, at]) => at !== undefined).map(([step, at]) => ({ step, name: '', ms: at - since })),
    ];
  }

  /** `localize`: chooses the text in the reader's language. */
  draw(panel, localize) {
    panel.hidden = !this.affected;
    if (!this.affected) return;
    const labels = { dead: localize('was dead for', '中断'), written: localize('written after', '写入于'), stored: localize('acknowledged after', '确认用时'), got: localize('delivered after', '送达用时') };
    panel.querySelector('ol').replaceChildren(...this.events().map(({ step, name, ms }) => {
      const line = document.createElement('li'), time = document.createElement('span');
      const text = ms === undefined ? localize('is dead', '已中断') : labels[step];
      if (ms !== undefined) time.textContent = localize(`${(ms / 1000).toFixed(2)} s`, `${(ms / 1000).toFixed(2)} 秒`);
      line.append(`${name} ${text}`.trim(), time);
      return line;
    }));
  }
}
