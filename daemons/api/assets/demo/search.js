// The search field of one user, with its results (`POST /message/search`). Texts are set as text, never as HTML.

import { createElement } from './dom.js';
import { names, searchTexts } from './texts.js';

/** The search starts when the user has not typed for this time. */
const TYPING_PAUSE_MS = 250;
const dateTime = new Intl.DateTimeFormat(document.documentElement.lang, { dateStyle: 'medium', timeStyle: 'short', hourCycle: 'h23' });

export class Search {
  #panel; #user; #onOpen; #field; #list; #status; #more; #timer;
  /** Aborts the request in flight. A user can run only one search at a time. */
  #controller = new AbortController();

  /** `onOpen(hit)`: the user has clicked a result. */
  constructor(panel, user, onOpen) {
    this.#panel = panel; this.#user = user; this.#onOpen = onOpen;
    [this.#field, this.#list, this.#status, this.#more] = ['[type="search"]', '.found ol', '.found p', '.found .btn'].map((selector) => panel.querySelector(selector));
    // While an input method composes Chinese, the field has unfinished Latin letters.
    this.#field.oninput = (event) => { if (!event.isComposing) this.#restart(); };
    this.#field.addEventListener('compositionend', () => this.#restart());
  }

  close() { if (this.#field.value) { this.#field.value = ''; this.#restart(); } }

  removeExpired() {
    for (const item of this.#list.querySelectorAll('li')) if (this.#user.conversations[item.hit.key].isRemoved(item.hit.seq)) item.remove();
  }

  #restart() {
    const text = this.#field.value.trim();
    clearTimeout(this.#timer);
    this.#controller.abort();
    this.#controller = new AbortController();
    this.#list.replaceChildren();
    this.#more.hidden = true;
    this.#status.textContent = searchTexts.searching;
    this.#panel.classList.toggle('searching', Boolean(text));
    if (text) this.#timer = setTimeout(() => this.#loadPage(text, ''), TYPING_PAUSE_MS);
    // The chat is visible again, so its new messages are read.
    else this.#user.show(this.#user.open);
  }

  async #loadPage(text, cursor) {
    const { signal } = this.#controller, onRetry = () => { this.#status.textContent = searchTexts.busy; };
    this.#more.hidden = true;
    this.#status.textContent = searchTexts.searching;
    try {
      const { hits, nextCursor, searchedUntil } = await this.#user.search({ text, cursor, include_excerpts: 1 }, { signal, onRetry });
      this.#list.append(...hits.map((hit) => this.#renderHit(hit)));
      // A page may be empty and still have a cursor, if the time of the request was up.
      this.#more.hidden = !nextCursor;
      this.#more.onclick = () => this.#loadPage(text, nextCursor);
      this.#status.textContent = nextCursor ? searchTexts.until(dateTime.format(searchedUntil * 1000)) : searchTexts.found(this.#list.children.length);
    } catch ({ code }) {
      if (!signal.aborted) this.#status.textContent = code === 'invalid_request' ? searchTexts.limits : searchTexts.failed;
    }
  }

  #renderHit(hit) {
    const { key, sender, time, excerpts } = hit;
    const heading = createElement('small', {}, createElement('b', { textContent: names[key] }), ` · ${searchTexts.from(names[sender] ?? sender)} · ${dateTime.format(time * 1000)}`);
    const toNode = (part) => part.is_match ? createElement('mark', { textContent: part.text }) : part.text;
    const parts = excerpts.flatMap((excerpt) => [' · ', ...excerpt.map(toNode)]).slice(1);
    return createElement('li', { hit }, createElement('button', { onclick: () => this.#onOpen(hit) }, heading, createElement('bdi', {}, ...parts)));
  }
}
