// The server between the two: its parts, as they are; what passes them; and how many clients it has lost.

import { decode } from './client.js';
import { Story } from './story.js';
import { say } from './texts.js';

const WORK = {
  'worker.user': say('may the sender send?', '发送者有权限吗？'), 'worker.channel': say('puts messages in order', '排定消息顺序'),
  cluster: say('writes them to disk', '写入磁盘'), 'worker.push': say('sends them to every device', '发送到每台设备'),
};
/** What a frame proves: a message got so far.
 * @type {[RegExp, string[]][]} */
const PASSED = [
  [/^→.*"method":"send"/, ['gateway', 'worker.user']], [/^←.*"messageSeq".*"reasonCode"/, ['worker.channel', 'cluster']],
  [/^←.*"method":"(recv|event)"/, ['worker.push', 'gateway']],
];
const FRAMES = 20;
/** For which a part can be left dead. Unit: s. */
const DEAD = 5;
/** Shortest time for which a part stays dead after a message was written for it. Unit: ms. */
const HELD_FOR = 1000;
/** The page hears of a death by then. Unit: ms. */
const SEEN_WITHIN = 1000;
const pause = (ms) => new Promise((done) => setTimeout(done, ms));
/** By the number of people who are away. */
const HELD = [say('holds both connections', '保持两个连接'), say('holds 1 connection', '保持 1 个连接'), say('holds no connection', '没有连接')];

/** `send {"type":1,"content":"Hello"}`: what a frame is about. */
function brief({ method, params, result, error }) {
  const { payload, data, messageSeq, type } = params ?? {};
  const said = typeof payload === 'string' ? decode(payload) : payload ?? (data && JSON.parse(data).payload);
  const about = said ?? (messageSeq ? { messageSeq } : result ?? error);
  return `${type ?? method ?? 'result'} ${about ? JSON.stringify(about) : ''}`;
}

export class Server {
  #box; #people; #backend; #kill; #parts = []; #awaited = new Map(); #lost = 0; #frames = []; #drawn = false; #items = new Map(); #spared = ''; #story = new Story();

  constructor(box, { people, backend, kill }) {
    this.#box = box; this.#people = people; this.#backend = backend; this.#kill = kill;
    backend.parts((parts) => {
      this.#parts = parts;
      for (const { name, ready, of, backAfter } of parts) {
        const isDead = ready < of || !of;
        if (name in WORK) this.#story.part(name, isDead, backAfter, performance.now());
        if (isDead) this.#awaited.get(name)?.();
      }
      this.draw();
    });
    // One stop for the key Tab; arrows go from frame to frame.
    this.#at('.wire').onkeydown = (event) => {
      const all = this.#frameLines(), at = all.indexOf(event.target), next = all[at + { ArrowDown: 1, ArrowUp: -1 }[event.key]];
      if (at < 0 || !next) return;
      event.preventDefault();
      next.focus();
      this.#oneStop();
    };
  }

  #at(selector) { return this.#box.querySelector(selector); }

  /** A message was written, stored or got. */
  step(what, no) { this.#story.step(what, no, performance.now()); }

  #frameLines() { return [...this.#box.querySelectorAll('.wire summary')]; }

  #oneStop() {
    const all = this.#frameLines(), stop = all.find((line) => line === document.activeElement) ?? all[0];
    for (const line of all) line.tabIndex = line === stop ? 0 : -1;
  }

  lost() { this.#at('.zero .figure').textContent = ++this.#lost; }

  frame(who, way, text) {
    this.#frames.push([who, way, text]);
    if (this.#frames.length > FRAMES) this.#frames.shift();
    for (const [proof, names] of PASSED) if (proof.test(`${way}${text}`)) names.forEach((name) => this.#pass(name));
    if (this.#drawn) return;
    this.#drawn = true;
    setTimeout(() => { this.#drawn = false; this.#write(); }, 100);
  }

  /** The newest first: in short, and as it was for who opens it. */
  #write() {
    const list = this.#at('.wire');
    for (const [who, way, text] of this.#frames.splice(0)) {
      const line = document.createElement('details'), short = document.createElement('summary'), whole = document.createElement('pre');
      short.textContent = `${way} ${brief(JSON.parse(text))}`;
      line.ontoggle = () => { whole.textContent = JSON.stringify(JSON.parse(text), null, 1); };
      line.dataset.user = who;
      line.append(short, whole);
      const item = document.createElement('li');
      item.append(line);
      list.prepend(item);
    }
    while (list.children.length > FRAMES) list.lastChild.remove();
    this.#oneStop();
  }

  #pass(name) {
    const element = name === 'gateway' ? this.#at('#gateway') : this.#items.get(name);
    element?.classList.add('pass');
    clearTimeout(element?.timer);
    if (element) element.timer = setTimeout(() => element.classList.remove('pass'), 160);
  }

  draw() {
    const away = this.#people.filter((person) => !person.online), waiting = this.#people.reduce((sum, person) => sum + person.waiting, 0);
    this.#at('.cable').className = ['cable', ...away.map((person) => `${person.who}-off`)].join(' ');
    this.#at('#gateway .muted').textContent = HELD[away.length];
    for (const part of this.#parts) if (part.name in WORK) this.#part(part, waiting);
    this.#story.draw(this.#at('.story'), say);
  }

  #part({ name, ready, of, backAfter }, waiting) {
    let item = this.#items.get(name);
    if (!item) {
      item = document.createElement('li');
      item.innerHTML = '<span><span class="id"></span><span class="what"></span></span>';
      item.querySelector('.id').textContent = name;
      if (this.#kill && name.startsWith('worker.')) {
        const button = document.createElement('button');
        Object.assign(button, { className: 'btn small', textContent: say('Kill', '终止'), onclick: () => this.kill(name) });
        button.setAttribute('aria-label', say(`Kill ${name}`, `终止 ${name}`));
        item.append(button);
      }
      this.#items.set(name, item);
      this.#at('.hops').append(item);
    }
    const dead = ready < of || !of, time = ((backAfter ?? 0) / 1000).toFixed(2);
    item.classList.toggle('dead', dead);
    item.classList.toggle('back', !dead && backAfter !== undefined);
    const back = backAfter === undefined ? WORK[name] : say(`back after ${time} s`, `恢复用时 ${time} 秒`);
    const waits = waiting ? say(`, ${waiting} waiting`, `，${waiting} 条等待`) : '';
    // Nothing starts again what was stopped.
    const down = say(of ? 'down' : 'stopped', of ? '已中断' : '已停止') + (waits || (of ? say(', starting again', '，正在重启') : ''));
    const spared = say('was not killed: the log of the api says why', '未能终止：原因见 api 日志');
    item.querySelector('.what').textContent = name === this.#spared ? spared : dead ? down : back;
    const button = item.querySelector('button');
    if (button) button.disabled = dead;
  }

  get #leaveDead() { return this.#at('[name="leave"]').checked; }

  /** Kills a part and keeps it dead until `write` was called. False when it was not killed. */
  async whileDead(name, write) {
    const began = performance.now(), leave = this.#leaveDead;
    if (!await this.kill(name, DEAD)) return false;
    write();
    if (leave) return true;
    // The story counts from the click. On a slow page, the death must still be longer than the time until the message
    // was written.
    await pause(Math.max(HELD_FOR, performance.now() - began));
    // If this fails, the part comes back by itself.
    await this.#backend.revive(name).catch(() => {});
    return true;
  }

  /** Kills it, and waits until it is seen dead: false when that was not done, which is told for a while. */
  async kill(name, seconds = this.#leaveDead ? DEAD : 0) {
    const dead = new Promise((done) => this.#awaited.set(name, () => done(true)));
    this.#story.kill(name, performance.now());
    const asked = this.#backend.kill(name, seconds).then(() => true, () => false);
    // A page that is behind may never see a death of some hundredths of a second.
    const killed = await Promise.race([dead, asked.then(async (done) => { if (done) await pause(SEEN_WITHIN); return done; })]);
    this.#awaited.delete(name);
    this.#spared = killed ? '' : name;
    if (!killed) setTimeout(() => { this.#spared = ''; this.draw(); }, 8000);
    this.draw();
    return killed;
  }
}
