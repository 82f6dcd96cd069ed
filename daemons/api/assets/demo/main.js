// The demo: two real clients, and between them what the server shows of itself.
//
//   client.js    a WebSocket with JSON-RPC      payloads.js  what messages carry
//   talk.js      a conversation in its order    person.js    joins the three, and sends what waits
//   backend.js   what an application's backend does for its clients
//   own.js       the way to your own app

import { Backend } from './backend.js';
import { brought, dialogs } from './own.js';
import * as payloads from './payloads.js';
import { Person } from './person.js';
import { Server } from './server.js';
import { say } from './texts.js';
import { View } from './view.js';

const $ = (selector) => document.querySelector(selector), $$ = (selector) => [...document.querySelectorAll(selector)];
const pause = (ms) => new Promise((done) => setTimeout(done, ms));
const until = async (done) => { while (!done()) await pause(30); };

/** The two of this tab: a reload keeps them. */
async function session() {
  const other = brought();
  if (other) sessionStorage.setItem('demo.session', JSON.stringify(other));
  const kept = sessionStorage.getItem('demo.session');
  if (kept) return { ...JSON.parse(kept), known: true };
  const note = $('[data-failed="stopped"]');
  const begun = await Backend.begin((parts) => { note.hidden = !parts; note.querySelector('b').textContent = parts; });
  sessionStorage.setItem('demo.session', JSON.stringify(begun));
  return begun;
}

/** Of the gateway, the best first. Only the last is sure to be reachable: it is on the port of this page. */
function addresses(key) {
  const { ws, wss } = document.body.dataset;
  const secure = location.protocol === 'https:', here = new URL(`ws?key=${key}`, location.href);
  here.protocol = secure ? 'wss:' : 'ws:';
  return [secure ? wss : ws, here.href].filter(Boolean);
}

function over() { sessionStorage.clear(); location.reload(); }

function scenes(ann, ben, server) {
  const look = (key) => { ann.show(key === 'dm' ? 'ben' : key); if (key === 'dm') ben.show('ann'); };
  // On a phone the scene would play behind another tab.
  const watchAnn = () => $('.who [data-view="ann"]').click();
  return {
    kill() {
      look('dm');
      const text = say('Written while the part that orders our messages was dead.', '这条消息写于负责排序的进程被终止时。');
      return server.whileDead('worker.channel', () => ann.say('ben', payloads.text(text)));
    },
    async edit() {
      look('dm');
      watchAnn();
      const no = ann.say('ben', payloads.text(say('The door code is 4171.', '门禁密码是 4171。')));
      const line = () => ann.talks.ben.lines.find((one) => one.no === no);
      await until(() => line()?.seq);
      await pause(1500);
      await ann.edit('ben', line(), payloads.text(say('The door code is 4711.', '门禁密码是 4711。')));
      await pause(2000);
      await ann.recall('ben', line());
    },
    async readers() {
      ben.show('ann');
      look('team');
      watchAnn();
      const no = ann.say('team', payloads.text(say('Who has seen the release notes?', '谁看过发布说明了？'))), { team } = ann.talks;
      await until(() => team.readers?.readed_count && team.readers.message_seq >= team.lines.find((one) => one.no === no).seq);
      await pause(1500);
      ben.show('team');
      // On a phone nobody sees Ben's screen, so he would read nothing.
      ben.read('team');
    },
    async off() {
      look('dm');
      ben.disconnect();
      for (const text of [say('Are you on the train?', '你在火车上吗？'), say('Call me when you have signal.', '有信号了给我打电话。')]) {
        ann.say('ben', payloads.text(text));
        await pause(900);
      }
      ben.show('team');
      ben.connect();
      await until(() => ben.talks.ann.unread >= 2);
      await pause(2000);
      ben.show('ann');
    },
    async ask() {
      look('assistant');
      watchAnn();
      ann.say('assistant', payloads.text(say('What happened to my message?', '我的消息经历了什么？')));
    },
  };
}

/** A first visitor finds two people who talk, not two empty boxes. */
async function opening(ann, ben) {
  await until(() => ann.online && ben.online);
  for (const [from, to, text] of [
    [ben, 'ann', say('Morning! Did the new build go out?', '早！新版本上线了吗？')],
    [ann, 'ben', say('Half an hour ago. Nobody noticed.', '半小时前就上线了，没人察觉。')],
    [ben, 'ann', say('Did you warn the users?', '提前通知用户了吗？')],
    [ann, 'ben', say('No need: they stayed connected.', '不用，连接一直没断。')],
    [ben, 'ann', say('And what they wrote meanwhile?', '那期间发的消息呢？')],
    [ann, 'ben', say('All of it arrived, in order.', '全都按顺序送到了。')],
    [ben, 'ann', say('That is the best kind of release.', '这才是最好的发布。')],
    [ann, 'team', say('Lunch at 12:30?', '12:30 吃午饭？')],
  ]) {
    from.types();
    await pause(250);
    from.say(to, payloads.text(text));
  }
}

async function main() {
  const { session: id, key, known, only } = await session(), backend = new Backend(key, over), at = addresses(key);
  let drawn = false, views = [], server;
  const changed = () => {
    if (drawn) return;
    drawn = true;
    setTimeout(() => { drawn = false; views.forEach((view) => view.draw()); server.draw(); }, 16);
  };
  const stored = (person, talk, payload, seq) => {
    if (talk === 'assistant' && payload.type === 1) backend.ask(person.who).catch(() => {});
    if (talk === 'team') backend.assistantReads(seq);
  };
  const people = ['ann', 'ben'].map((who) => new Person(who, {
    session: id, addresses: at, backend,
    on: { changed, stored, over, step: (what, no) => server.step(what, no), lost: () => server.lost(), frame: (way, text) => server.frame(who, way, text) },
  }));
  server = new Server($('.engine'), { people, backend, kill: 'kill' in document.body.dataset });
  views = people.map((person) => new View($(`.client[data-user="${person.who}"]`), person, $('#client')));
  changed();
  // On the phone that shows one of them, the other one is somewhere else.
  for (const person of people) if (!only || only === person.who) person.connect();
  dialogs({ address: at[0], session: id, key }, backend);

  const played = scenes(...people, server);
  for (const button of $$('[data-try]')) button.onclick = async () => { if (await played[button.dataset.try]() !== false) button.classList.add('done'); };
  // On a phone one of the three is seen at a time.
  for (const button of $$('.who button')) button.onclick = () => {
    for (const other of $$('.who button')) other.setAttribute('aria-pressed', other === button);
    for (const part of $$('.trio > *')) part.classList.toggle('shown', part.dataset.view === button.dataset.view);
    for (const person of people) person.show(person.open);
  };
  if (only) { $('.demo').dataset.only = only; $(`.who [data-view="${only}"]`).click(); }
  if (!known) opening(...people);
}

const choose = (name, value) => { document.cookie = `${name}=${value}; Path=/; Max-Age=31536000; SameSite=Lax`; };
$('#lang').onclick = (event) => { choose('wk_lang', event.currentTarget.lang); location.reload(); };
$('#theme').onclick = () => {
  const { dataset } = document.documentElement;
  dataset.theme = dataset.theme === 'dark' ? 'light' : 'dark';
  choose('wk_theme', dataset.theme);
};
main().catch((error) => {
  $(`[data-failed="${error.full ?? ''}"]`).hidden = false;
  if (!error.full) throw error;
});
