// The panel between the two users: the states of the processes, the frames, and the number of disconnects.

import { decode } from './client.js';
import { OutageTimeline } from './outage-timeline.js';
import { localize } from './texts.js';

const ROLES = {
  'worker.user': localize('may the sender send?', '发送者有权限吗？'), 'worker.channel': localize('puts messages in order', '排定消息顺序'),
  cluster: localize('writes them to disk', '写入磁盘'), 'worker.push': localize('sends them to every device', '发送到每台设备'),
};
/** Stages that a frame proves.
 * @type {[RegExp, string[]][]} */
const FRAME_HOPS = [
  [/^→.*"method":"send"/, ['gateway', 'worker.user']], [/^←.*"messageSeq".*"reasonCode"/, ['worker.channel', 'cluster']],
  [/^←.*"method":"(recv|event)"/, ['worker.push', 'gateway']],
];
const FRAMES_MAX = 20;
/** How long a killed process can be kept down. */
const KEEP_DOWN_S = 5;
/** Minimum downtime after a message was written. */
const DOWN_MIN_MS = 1000;
/** The page learns of an exit within this time. */
const DETECT_TIMEOUT_MS = 1000;
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
/** Indexed by the number of offline users. */
const CONNECTION_LABELS = [localize('holds both connections', '保持两个连接'), localize('holds 1 connection', '保持 1 个连接'), localize('holds no connection', '没有连接')];

/** `send {"type":1,"content":"Hello"}`: what a frame is about. */
function summarize({ method, params, result, error }) {
  const { payload, data, messageSeq, type } = params ?? {};
  const content = typeof payload === 'string' ? decode(payload) : payload ?? (data && JSON.parse(data).payload);
  const detail = content ?? (messageSeq ? { messageSeq } : result ?? error);
  return `${type ?? method ?? 'result'} ${detail ? JSON.stringify(detail) : ''}`;
}

export class ServerPanel {
  #panel; #users; #backend; #canKill; #processes = []; #exitWaiters = new Map(); #disconnects = 0; #frames = []; #isDrawScheduled = false; #items = new Map(); #failedKill = ''; #timeline = new OutageTimeline();

  constructor(panel, { users, backend, kill }) {
    this.#panel = panel; this.#users = users; this.#backend = backend; this.#canKill = kill;
    backend.watchProcesses((processes) => {
      this.#processes = processes;
      for (const { name, ready, of: total, backAfter } of processes) {
        const isDown = ready < total || !total;
        if (name in ROLES) this.#timeline.setState(name, isDown, backAfter, performance.now());
        if (isDown) this.#exitWaiters.get(name)?.();
      }
      this.draw();
    });
    // One tab stop; arrows select a frame.
    this.#query('.wire').onkeydown = (event) => {
      const lines = this.#frameLines(), index = lines.indexOf(event.target), next = lines[index + { ArrowDown: 1, ArrowUp: -1 }[event.key]];
      if (index < 0 || !next) return;
      event.preventDefault();
      next.focus();
      this.#updateTabStop();
    };
  }

  #query(selector) { return this.#panel.querySelector(selector); }

  /** A message was written, stored or got. */
  record(step, no) { this.#timeline.record(step, no, performance.now()); }

  #frameLines() { return [...this.#panel.querySelectorAll('.wire summary')]; }

  #updateTabStop() {
    const lines = this.#frameLines(), stop = lines.find((line) => line === document.activeElement) ?? lines[0];
    for (const line of lines) line.tabIndex = line === stop ? 0 : -1;
  }

  disconnected() { this.#query('.zero .figure').textContent = ++this.#disconnects; }

  frame(who, direction, text) {
    this.#frames.push([who, direction, text]);
    if (this.#frames.length > FRAMES_MAX) this.#frames.shift();
    for (const [pattern, names] of FRAME_HOPS) if (pattern.test(`${direction}${text}`)) names.forEach((name) => this.#highlight(name));
    if (this.#isDrawScheduled) return;
    this.#isDrawScheduled = true;
    setTimeout(() => { this.#isDrawScheduled = false; this.#drawFrames(); }, 100);
  }

  /** Newest first; each expands to the raw frame. */
  #drawFrames() {
    const list = this.#query('.wire');
    for (const [who, direction, text] of this.#frames.splice(0)) {
      const line = document.createElement('details'), summary = document.createElement('summary'), json = document.createElement('pre');
      summary.textContent = `${direction} ${summarize(JSON.parse(text))}`;
      line.ontoggle = () => { json.textContent = JSON.stringify(JSON.parse(text), null, 1); };
      line.dataset.user = who;
      line.append(summary, json);
      const item = document.createElement('li');
      item.append(line);
      list.prepend(item);
    }
    while (list.children.length > FRAMES_MAX) list.lastChild.remove();
    this.#updateTabStop();
  }

  #highlight(name) {
    const element = name === 'gateway' ? this.#query('#gateway') : this.#items.get(name);
    element?.classList.add('pass');
    clearTimeout(element?.timer);
    if (element) element.timer = setTimeout(() => element.classList.remove('pass'), 160);
  }

  draw() {
    const offline = this.#users.filter((user) => !user.online), waiting = this.#users.reduce((sum, user) => sum + user.pendingCount, 0);
    this.#query('.cable').className = ['cable', ...offline.map((user) => `${user.who}-off`)].join(' ');
    this.#query('#gateway .muted').textContent = CONNECTION_LABELS[offline.length];
    for (const process of this.#processes) if (process.name in ROLES) this.#drawProcess(process, waiting);
    this.#timeline.draw(this.#query('.story'), localize);
  }

  #drawProcess({ name, ready, of: total, backAfter }, waiting) {
    let item = this.#items.get(name);
    if (!item) {
      item = document.createElement('li');
      item.innerHTML = '<span><span class="id"></span><span class="what"></span></span>';
      item.querySelector('.id').textContent = name;
      if (this.#canKill && name.startsWith('worker.')) {
        const button = document.createElement('button');
        Object.assign(button, { className: 'btn small', textContent: localize('Kill', '终止'), onclick: () => this.kill(name) });
        button.setAttribute('aria-label', localize(`Kill ${name}`, `终止 ${name}`));
        item.append(button);
      }
      this.#items.set(name, item);
      this.#query('.hops').append(item);
    }
    const isDown = ready < total || !total, time = ((backAfter ?? 0) / 1000).toFixed(2);
    item.classList.toggle('dead', isDown);
    item.classList.toggle('back', !isDown && backAfter !== undefined);
    const upText = backAfter === undefined ? ROLES[name] : localize(`back after ${time} s`, `恢复用时 ${time} 秒`);
    const waitingText = waiting ? localize(`, ${waiting} waiting`, `，${waiting} 条等待`) : '';
    // A stopped process is not restarted.
    const downText = localize(total ? 'down' : 'stopped', total ? '已中断' : '已停止') + (waitingText || (total ? localize(', starting again', '，正在重启') : ''));
    const failure = localize('was not killed: the log of the api says why', '未能终止：原因见 api 日志');
    item.querySelector('.what').textContent = name === this.#failedKill ? failure : isDown ? downText : upText;
    const button = item.querySelector('button');
    if (button) button.disabled = isDown;
  }

  get #keepDown() { return this.#query('[name="leave"]').checked; }

  /** Kills a process and keeps it down until `write` was called. False when it was not killed. */
  async whileDown(name, write) {
    const startedAt = performance.now(), keepDown = this.#keepDown;
    if (!await this.kill(name, KEEP_DOWN_S)) return false;
    write();
    if (keepDown) return true;
    // The timeline counts from the click. On a slow page, the outage must still be longer than the time until the
    // message was written.
    await sleep(Math.max(DOWN_MIN_MS, performance.now() - startedAt));
    // On failure, it restarts by itself.
    await this.#backend.revive(name).catch(() => {});
    return true;
  }

  /** Kills it and waits for the exit. On failure, shows an error and returns false. */
  async kill(name, seconds = this.#keepDown ? KEEP_DOWN_S : 0) {
    const exited = new Promise((resolve) => this.#exitWaiters.set(name, () => resolve(true)));
    this.#timeline.kill(name, performance.now());
    const request = this.#backend.kill(name, seconds).then(() => true, () => false);
    // A slow page may miss a very short outage.
    const killed = await Promise.race([exited, request.then(async (ok) => { if (ok) await sleep(DETECT_TIMEOUT_MS); return ok; })]);
    this.#exitWaiters.delete(name);
    this.#failedKill = killed ? '' : name;
    if (!killed) setTimeout(() => { this.#failedKill = ''; this.draw(); }, 8000);
    this.draw();
    return killed;
  }
}
