// Draws one user. Everything that users write is set as text, never as HTML.

import { createElement } from './dom.js';
import { Search } from './search.js';
import { hints, lifetimeText, names, localize, statusTexts } from './texts.js';

/** Messages on the screen; older ones are in the history. */
const LINES_MAX = 200;
const EMOJIS = ['👍', '❤️', '🎉'];
const clock = new Intl.DateTimeFormat(document.documentElement.lang, { timeStyle: 'short', hourCycle: 'h23' });

function setBadge(badge, unread) {
  badge.hidden = unread === 0;
  badge.textContent = unread;
  badge.title = localize(`${unread} unread`, `${unread} 条未读`);
}

export class View {
  #panel; #user; #lines = new Map(); #shownConversation; #editing = null; #search; #tabs = new Map();
  /** Message that a search or a mention has opened: `{key, seq}`. */
  #found = null;

  constructor(panel, user, template) {
    this.#panel = panel; this.#user = user;
    panel.append(template.content.cloneNode(true));
    user.isVisible = () => this.#query('.talk').checkVisibility();
    this.#search = new Search(panel, user, (hit) => this.#openHit(hit));
    this.#query('.face').textContent = names[user.who][0];
    this.#query('h2').textContent = names[user.who];
    this.#input.setAttribute('aria-label', `${names[user.who]}: ${localize('message', '消息')}`);
    this.#query('.line').onclick = () => user.online ? user.disconnect() : user.connect();
    this.#query('.pin').onclick = () => user.togglePin(user.open);
    this.#query('.mute').onclick = () => user.toggleMute(user.open);
    this.#query('form').onsubmit = (event) => { event.preventDefault(); this.#submit(); };
    this.#input.oninput = () => { if (this.#input.value) user.notifyTyping(); };
    this.#input.onkeydown = (event) => { if (event.key === 'Escape') this.#setEditing(null); };
    for (const key of Object.keys(user.conversations)) {
      const icons = [...panel.querySelectorAll('.toggles svg')].map((icon) => createElement('span', {}, icon.cloneNode(true)));
      const mentionBadge = createElement('span', { className: 'mention-badge', textContent: '@', title: localize('Somebody mentioned you', '有人@你') });
      this.#tabs.set(key, createElement('button', { onclick: () => this.#openTab(key) }, createElement('span', { textContent: names[key] }), ...icons, mentionBadge, createElement('span', { className: 'count' })));
    }
  }

  #query(selector) { return this.#panel.querySelector(selector); }
  get #input() { return this.#query('form input'); }

  closeSearch() { this.#found = null; this.#search.close(); }

  #open(key) { this.closeSearch(); this.#setEditing(null); this.#user.show(key); }

  #openTab(key) {
    const seq = this.#user.conversations[key].mentionSeq;
    if (seq) this.#openHit({ key, seq }); else this.#open(key);
  }

  async #openHit({ key, seq }) {
    this.#open(key);
    await this.#user.loadBackTo(key, seq);
    if (this.#user.open !== key) return;
    this.#found = { key, seq };
    this.draw();
    this.#query('.talk').focus();
    this.#query('.say.hit')?.scrollIntoView({ block: 'center' });
  }

  #submit() {
    const text = this.#input.value.trim(), { open } = this.#user;
    if (text && this.#editing) this.#user.edit(this.#editing.key, this.#editing, this.#user.textPayload(text));
    else if (text) this.#user.sendMessage(open, this.#user.textPayload(text), Number(this.#query('select').value));
    this.#setEditing(null);
  }

  #setEditing(line) {
    this.#editing = line && { ...line, key: this.#user.open };
    this.#user.changeError = null;
    this.#query('form').classList.toggle('editing', Boolean(line));
    this.#input.value = line?.text ?? '';
    if (line) this.#input.focus();
  }

  draw() {
    const user = this.#user, conversation = user.conversations[user.open];
    this.#panel.classList.toggle('off', !user.online);
    this.#query('.state').className = user.online ? 'state on' : 'state';
    this.#query('.state').textContent = user.online ? localize('connected', '已连接') : localize('offline', '离线');
    this.#query('.line').textContent = user.online ? localize('Go offline', '断开') : localize('Come back', '恢复连接');
    this.#drawTabs();
    this.#search.removeExpired();
    if (this.#editing && conversation.isRemoved(this.#editing.seq)) this.#setEditing(null);
    setBadge(document.querySelector(`.who [data-view="${user.who}"] .count`), user.isVisible() ? 0 : user.unread);
    const { typing, changeError } = user;
    const isTyping = typing?.key === user.open && user.online;
    const refusal = changeError ? localize(`Not changed: ${changeError}`, `未能修改：${changeError}`) : '';
    this.#query('.typing').textContent = isTyping ? localize(`${names[user.peer]} is typing …`, `${names[user.peer]} 正在输入……`) : refusal;
    this.#drawMessages(conversation);
  }

  /** Pinned chats come first, the newest pin at the front. */
  #drawTabs() {
    const user = this.#user;
    const list = this.#query('.convs');
    const tabs = [...this.#tabs].sort(([a], [b]) => user.settings(b).pinnedAt - user.settings(a).pinnedAt);
    tabs.forEach(([key, tab], index) => {
      const { isMuted, pinnedAt } = user.settings(key);
      const [, pinIcon, muteIcon, mentionBadge, badge] = tab.children;
      if (list.children[index] !== tab) list.insertBefore(tab, list.children[index] ?? null);
      tab.setAttribute('aria-pressed', key === user.open);
      tab.classList.toggle('is-muted', isMuted);
      pinIcon.hidden = !pinnedAt;
      muteIcon.hidden = !isMuted;
      // Visible messages are marked read soon.
      const isShown = key === user.open && user.isVisible();
      setBadge(badge, isShown ? 0 : user.conversations[key].unread);
      mentionBadge.hidden = isShown || !user.conversations[key].mentionSeq;
    });
    this.#query('.pin').setAttribute('aria-pressed', user.settings(user.open).pinnedAt > 0);
    this.#query('.mute').setAttribute('aria-pressed', user.settings(user.open).isMuted);
  }

  /** Updates only changed lines, to keep the selection. */
  #drawMessages(conversation) {
    const user = this.#user, list = this.#query('.talk'), switched = this.#shownConversation !== conversation;
    const atEnd = list.scrollHeight - list.scrollTop - list.clientHeight < 40;
    if (switched) { this.#lines.clear(); list.replaceChildren(); this.#shownConversation = conversation; }
    list.dataset.hint = hints[user.open] ?? '';
    const all = conversation.lines, found = this.#found?.key === user.open && all.find(({ seq }) => seq === this.#found.seq);
    const lines = all.slice(-Math.max(LINES_MAX, found ? all.length - all.indexOf(found) : 0));
    const lastOwn = lines.findLast((line) => line.from === conversation.me)?.no, visible = new Set();
    let previous = null;
    for (const line of lines) {
      const state = line.from === conversation.me && (line.no === lastOwn || line.refused) ? this.#statusText(conversation, line) : '';
      const signature = JSON.stringify([line, state]), old = this.#lines.get(line.no);
      const element = old?.signature === signature ? old.element : this.#renderLine(line, state);
      element.classList.toggle('hit', line === found);
      if (old && old.element !== element) old.element.replaceWith(element);
      if (element.previousSibling !== previous || !element.parentNode) previous ? previous.after(element) : list.prepend(element);
      this.#lines.set(line.no, { signature, element });
      visible.add(line.no);
      previous = element;
    }
    for (const [no, { element }] of this.#lines) if (!visible.has(no)) { element.remove(); this.#lines.delete(no); }
    if (atEnd || switched) list.scrollTop = list.scrollHeight;
  }

  #statusText({ readers }, { seq, refused }) {
    if (refused) return `${statusTexts.refused} (${refused})`;
    if (!seq) return this.#user.online ? statusTexts.sending : statusTexts.waits;
    if (readers?.message_seq !== seq || !readers.readed_count) return statusTexts.stored;
    return this.#user.open === 'team' ? statusTexts.readBy(readers.readed_count, readers.readed_count + readers.unread_count) : statusTexts.read;
  }

  #renderLine(line, state) {
    const user = this.#user, isOwn = line.from === user.uid;
    const text = createElement('p', { textContent: line.text, className: line.open ? 'caret' : '' });
    if (line.recalled) Object.assign(text, { textContent: localize('Message recalled', '消息已撤回'), className: 'gone' });
    const footer = createElement('footer'), actions = createElement('span', { className: 'acts' });
    const addAction = (name, onclick) => actions.append(createElement('button', { type: 'button', textContent: name, onclick }));
    if (line.seq && !line.recalled && !line.open) {
      if (isOwn) { addAction(localize('Edit', '编辑'), () => this.#setEditing(line)); addAction(localize('Recall', '撤回'), () => user.recall(user.open, line)); }
      else if (user.open !== 'assistant') for (const emoji of EMOJIS) addAction(emoji, () => user.react(user.open, line, emoji));
    }
    if (line.time) footer.append(createElement('time', { textContent: clock.format(line.time * 1000) }));
    if (line.edited) footer.append(createElement('span', { textContent: localize('edited', '已编辑') }));
    if (line.expire) footer.append(createElement('span', { textContent: lifetimeText(line.expire) }));
    if (state) footer.append(createElement('span', { className: 'told', textContent: state }));
    footer.append(actions);
    const reactions = createElement('div', { className: 'reactions' }, ...line.reactions.map(({ emoji, count, isMine }) => {
      const onclick = () => user.react(user.open, line, isMine ? '' : emoji);
      return createElement('button', { type: 'button', textContent: `${emoji} ${count}`, ariaPressed: isMine, onclick });
    }));
    // A tap gives it the focus, which shows the emoji.
    const element = createElement('div', { className: isOwn ? 'say own' : 'say', tabIndex: -1 }, text, reactions, footer);
    element.classList.toggle('mentions-me', Boolean(line.mentionsMe));
    Object.assign(element.dataset, { no: line.no, seq: line.seq });
    return element;
  }
}
