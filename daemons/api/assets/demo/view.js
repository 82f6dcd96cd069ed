// Draws one person. Everything that people write is set as text, never as HTML.

import * as payloads from './payloads.js';
import { hints, names, say, told } from './texts.js';

/** Messages on the screen; older ones are in the history. */
const SHOWN = 200;
const SIGN = '♥';
const clock = new Intl.DateTimeFormat(document.documentElement.lang, { timeStyle: 'short', hourCycle: 'h23' });

const make = (tag, props = {}, ...inside) => {
  const element = Object.assign(document.createElement(tag), props);
  element.append(...inside);
  return element;
};

function count(badge, unread) {
  badge.hidden = unread === 0;
  badge.textContent = unread;
  badge.title = say(`${unread} unread`, `${unread} 条未读`);
}

export class View {
  #panel; #person; #lines = new Map(); #open; #edited = null;

  constructor(panel, person, template) {
    this.#panel = panel; this.#person = person;
    panel.append(template.content.cloneNode(true));
    person.watched = () => panel.checkVisibility();
    this.#at('.face').textContent = names[person.who][0];
    this.#at('h2').textContent = names[person.who];
    this.#input.setAttribute('aria-label', `${names[person.who]}: ${say('message', '消息')}`);
    this.#at('.line').onclick = () => person.online ? person.disconnect() : person.connect();
    this.#at('form').onsubmit = (event) => { event.preventDefault(); this.#submit(); };
    this.#input.oninput = () => { if (this.#input.value) person.types(); };
    this.#input.onkeydown = (event) => { if (event.key === 'Escape') this.#edit(null); };
    for (const key of Object.keys(person.talks)) {
      const open = () => { this.#edit(null); person.show(key); };
      this.#at('.convs').append(make('button', { onclick: open }, make('span', { textContent: names[key] }), make('span', { className: 'count' })));
    }
  }

  #at(selector) { return this.#panel.querySelector(selector); }
  get #input() { return this.#at('input'); }

  #submit() {
    const text = this.#input.value.trim(), { open } = this.#person;
    if (text && this.#edited) this.#person.edit(this.#edited.key, this.#edited, payloads.text(text));
    else if (text) this.#person.say(open, payloads.text(text));
    this.#edit(null);
  }

  #edit(line) {
    this.#edited = line && { ...line, key: this.#person.open };
    this.#person.refusedEdit = null;
    this.#at('form').classList.toggle('editing', Boolean(line));
    this.#input.value = line?.text ?? '';
    if (line) this.#input.focus();
  }

  draw() {
    const person = this.#person, talk = person.talks[person.open];
    this.#panel.classList.toggle('off', !person.online);
    this.#at('.state').className = person.online ? 'state on' : 'state';
    this.#at('.state').textContent = person.online ? say('connected', '已连接') : say('offline', '离线');
    this.#at('.line').textContent = person.online ? say('Go offline', '断开') : say('Come back', '恢复连接');
    Object.entries(person.talks).forEach(([key, { unread }], i) => {
      const tab = this.#at('.convs').children[i];
      tab.setAttribute('aria-pressed', key === person.open);
      // What somebody looks at is read in a moment.
      count(tab.lastChild, key === person.open && person.watched() ? 0 : unread);
    });
    count(document.querySelector(`.who [data-view="${person.who}"] .count`), person.watched() ? 0 : person.unread);
    const { typing, refusedEdit } = person;
    const types = typing?.key === person.open && person.online;
    const refusal = refusedEdit ? say(`Not changed: ${refusedEdit}`, `未能修改：${refusedEdit}`) : '';
    this.#at('.typing').textContent = types ? say(`${names[person.other]} is typing …`, `${names[person.other]} 正在输入……`) : refusal;
    this.#talk(talk);
  }

  /** Changes only the lines that are others than before: whoever reads or selects is not disturbed. */
  #talk(talk) {
    const person = this.#person, box = this.#at('.talk'), switched = this.#open !== talk;
    const atEnd = box.scrollHeight - box.scrollTop - box.clientHeight < 40;
    if (switched) { this.#lines.clear(); box.replaceChildren(); this.#open = talk; }
    box.dataset.hint = hints[person.open] ?? '';
    const lines = talk.lines.slice(-SHOWN), own = lines.findLast((line) => line.from === talk.me)?.no, kept = new Set();
    let before = null;
    for (const line of lines) {
      const state = line.from === talk.me && (line.no === own || line.refused) ? this.#state(talk, line) : '';
      const mark = JSON.stringify([line, state]), old = this.#lines.get(line.no);
      const element = old?.mark === mark ? old.element : this.#line(line, state);
      if (old && old.element !== element) old.element.replaceWith(element);
      if (element.previousSibling !== before || !element.parentNode) before ? before.after(element) : box.prepend(element);
      this.#lines.set(line.no, { mark, element });
      kept.add(line.no);
      before = element;
    }
    for (const [no, { element }] of this.#lines) if (!kept.has(no)) { element.remove(); this.#lines.delete(no); }
    if (atEnd || switched) box.scrollTop = box.scrollHeight;
  }

  #state({ readers }, { seq, refused }) {
    if (refused) return `${told.refused} (${refused})`;
    if (!seq) return this.#person.online ? told.sending : told.waits;
    if (readers?.message_seq !== seq || !readers.readed_count) return told.stored;
    return this.#person.open === 'team' ? told.readBy(readers.readed_count, readers.readed_count + readers.unread_count) : told.read;
  }

  #line(line, state) {
    const person = this.#person, isOwn = line.from === person.uid, write = (payload) => person.say(person.open, payload);
    const text = make('p', { textContent: line.text, className: line.open ? 'caret' : '' });
    if (line.gone) Object.assign(text, { textContent: say('Message recalled', '消息已撤回'), className: 'gone' });
    const foot = make('footer'), acts = make('span', { className: 'acts' });
    const act = (name, onclick) => acts.append(make('button', { type: 'button', textContent: name, onclick }));
    if (line.seq && !line.gone && !line.open) {
      if (isOwn) { act(say('Edit', '编辑'), () => this.#edit(line)); act(say('Recall', '撤回'), () => person.recall(person.open, line)); }
      else if (person.open !== 'assistant') act(line.signs[person.uid] ? SIGN : '♡', () => write(payloads.react(line.no, line.signs[person.uid] ? undefined : SIGN)));
    }
    if (line.time) foot.append(make('time', { textContent: clock.format(line.time * 1000) }));
    if (line.edited) foot.append(make('span', { textContent: say('edited', '已编辑') }));
    if (state) foot.append(make('span', { className: 'told', textContent: state }));
    foot.append(acts);
    const signs = line.gone ? [] : Object.values(line.signs).filter(Boolean);
    if (signs.length) text.append(make('span', { className: 'sign', textContent: signs.join('') }));
    const element = make('div', { className: isOwn ? 'say own' : 'say' }, text, foot);
    Object.assign(element.dataset, { no: line.no, seq: line.seq });
    return element;
  }
}
