// The demo: two real clients, and the state of the server.
//
//   client.js        a WebSocket with JSON-RPC
//   payloads.js      the content of messages
//   conversation.js  the messages of one conversation, in order
//   user.js          combines these three, and has the outbox
//   settings.js      mutes and pins
//   mentions.js      who is mentioned in a message
//   reactions.js     the totals of reactions
//   search.js        the search field and its results
//   backend.js       what an application's backend does for its clients
//   dialogs.js       sample code for your own app, and the QR code for a phone

import { Backend } from './backend.js';
import { initDialogs, sessionFromUrl } from './dialogs.js';
import * as payloads from './payloads.js';
import { ServerPanel } from './server-panel.js';
import { localize } from './texts.js';
import { User } from './user.js';
import { View } from './view.js';

const $ = (selector) => document.querySelector(selector), $$ = (selector) => [...document.querySelectorAll(selector)];
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const until = async (condition) => { while (!condition()) await sleep(30); };

/** The session of this tab. It survives a reload. */
async function loadSession() {
  const fromUrl = sessionFromUrl();
  if (fromUrl) sessionStorage.setItem('demo.session', JSON.stringify(fromUrl));
  const saved = sessionStorage.getItem('demo.session');
  if (saved) return { ...JSON.parse(saved), isResumed: true };
  const note = $('[data-failed="stopped"]');
  const created = await Backend.createSession((names) => { note.hidden = !names; note.querySelector('b').textContent = names; });
  sessionStorage.setItem('demo.session', JSON.stringify(created));
  return created;
}

/** Gateway addresses, best first. The last is on this page's port, so it always works. */
function gatewayAddresses(key) {
  const { ws, wss } = document.body.dataset;
  const secure = location.protocol === 'https:', relay = new URL(`ws?key=${key}`, location.href);
  relay.protocol = secure ? 'wss:' : 'ws:';
  return [secure ? wss : ws, relay.href].filter(Boolean);
}

function sessionEnded() { sessionStorage.clear(); location.reload(); }

function createScenarios(ann, ben, server) {
  const openChat = (key) => { ann.show(key === 'dm' ? 'ben' : key); if (key === 'dm') ben.show('ann'); };
  // On a phone the scenario would play behind another tab.
  const showAnn = () => $('.who [data-view="ann"]').click();
  return {
    kill() {
      openChat('dm');
      const text = localize('Written while the part that orders our messages was dead.', '这条消息写于负责排序的进程被终止时。');
      return server.whileDown('worker.channel', () => ann.sendMessage('ben', payloads.text(text)));
    },
    async edit() {
      openChat('dm');
      showAnn();
      const no = ann.sendMessage('ben', payloads.text(localize('The door code is 4171.', '门禁密码是 4171。')));
      const line = () => ann.conversations.ben.lines.find((candidate) => candidate.no === no);
      await until(() => line()?.seq);
      await sleep(1500);
      await ann.edit('ben', line(), payloads.text(localize('The door code is 4711.', '门禁密码是 4711。')));
      await sleep(2000);
      await ann.recall('ben', line());
    },
    async readers() {
      ben.show('ann');
      openChat('team');
      showAnn();
      const no = ann.sendMessage('team', payloads.text(localize('Who has seen the release notes?', '谁看过发布说明了？'))), { team } = ann.conversations;
      await until(() => team.readers?.readed_count && team.readers.message_seq >= team.lines.find((candidate) => candidate.no === no).seq);
      await sleep(1500);
      ben.show('team');
      // On a phone nobody sees Ben's screen, so he would read nothing.
      ben.read('team');
    },
    async expire() {
      openChat('dm');
      showAnn();
      ann.sendMessage('ben', payloads.text(localize('The password is plum-42.', '密码是 plum-42。')), 5);
    },
    async react() {
      openChat('dm');
      showAnn();
      const no = ann.sendMessage('ben', payloads.text(localize('All tests pass!', '测试全部通过！')));
      const line = () => ben.conversations.ann.lines.find((candidate) => candidate.no === no);
      await until(line);
      await ben.react('ann', line(), '🎉');
    },
    async mention() {
      ben.show('ann');
      openChat('team');
      $('.who [data-view="ben"]').click();
      if (!ben.settings('team').isMuted) ben.toggleMute('team');
      if (!ben.settings('team').pinnedAt) ben.togglePin('team');
      ann.sendMessage('team', ann.textPayload(localize('@Ben can you join us?', '@Ben 你能来吗？')));
    },
    async off() {
      openChat('dm');
      ben.disconnect();
      for (const text of [localize('Are you on the train?', '你在火车上吗？'), localize('Call me when you have signal.', '有信号了给我打电话。')]) {
        ann.sendMessage('ben', payloads.text(text));
        await sleep(900);
      }
      ben.show('team');
      ben.connect();
      await until(() => ben.conversations.ann.unread >= 2);
      await sleep(2000);
      ben.show('ann');
    },
    async ask() {
      openChat('assistant');
      showAnn();
      ann.sendMessage('assistant', payloads.text(localize('What happened to my message?', '我的消息经历了什么？')));
    },
  };
}

/** Plays a sample chat at the first visit. */
async function playIntro(ann, ben) {
  await until(() => ann.online && ben.online);
  for (const [from, to, text] of [
    [ben, 'ann', localize('Morning! Did the new build go out?', '早！新版本上线了吗？')],
    [ann, 'ben', localize('Half an hour ago. Nobody noticed.', '半小时前就上线了，没人察觉。')],
    [ben, 'ann', localize('Did you warn the users?', '提前通知用户了吗？')],
    [ann, 'ben', localize('No need: they stayed connected.', '不用，连接一直没断。')],
    [ben, 'ann', localize('And what they wrote meanwhile?', '那期间发的消息呢？')],
    [ann, 'ben', localize('All of it arrived, in order.', '全都按顺序送到了。')],
    [ben, 'ann', localize('That is the best kind of release.', '这才是最好的发布。')],
    [ann, 'team', localize('Lunch at 12:30?', '12:30 吃午饭？')],
  ]) {
    from.notifyTyping();
    await sleep(250);
    from.sendMessage(to, payloads.text(text));
  }
}

async function main() {
  const { session: id, key, isResumed, only } = await loadSession(), backend = new Backend(key, sessionEnded), gateways = gatewayAddresses(key);
  let isDrawScheduled = false, views = [], server;
  const changed = () => {
    if (isDrawScheduled) return;
    isDrawScheduled = true;
    setTimeout(() => { isDrawScheduled = false; views.forEach((view) => view.draw()); server.draw(); }, 16);
  };
  const stored = (user, conversationKey, payload, seq) => {
    if (conversationKey === 'assistant' && payload.type === 1) backend.askAssistant(user.who).catch(() => {});
    if (conversationKey === 'team') backend.markReadByAssistant(seq);
  };
  const users = ['ann', 'ben'].map((who) => new User(who, {
    session: id, addresses: gateways, backend,
    on: {
      changed, stored, sessionEnded,
      record: (step, no) => server.record(step, no),
      disconnected: () => server.disconnected(),
      frame: (direction, text) => server.frame(who, direction, text),
    },
  }));
  server = new ServerPanel($('.engine'), { users, backend, kill: 'kill' in document.body.dataset });
  views = users.map((user) => new View($(`.client[data-user="${user.who}"]`), user, $('#client')));
  changed();
  // A page opened by the QR code runs only one user.
  for (const user of users) if (!only || only === user.who) user.connect();
  initDialogs({ address: gateways[0], session: id, key }, backend);

  const scenarios = createScenarios(...users, server);
  for (const button of $$('[data-try]')) button.onclick = async () => {
    for (const view of views) view.closeSearch();
    if (await scenarios[button.dataset.try]() !== false) button.classList.add('done');
  };
  // A phone shows one panel at a time.
  for (const button of $$('.who button')) button.onclick = () => {
    for (const other of $$('.who button')) other.setAttribute('aria-pressed', other === button);
    for (const pane of $$('.trio > *')) pane.classList.toggle('shown', pane.dataset.view === button.dataset.view);
    for (const user of users) user.show(user.open);
  };
  if (only) { $('.demo').dataset.only = only; $(`.who [data-view="${only}"]`).click(); }
  if (!isResumed) playIntro(...users);
}

const setCookie = (name, value) => { document.cookie = `${name}=${value}; Path=/; Max-Age=31536000; SameSite=Lax`; };
$('#lang').onclick = (event) => { setCookie('wk_lang', event.currentTarget.lang); location.reload(); };
$('#theme').onclick = () => {
  const { dataset } = document.documentElement;
  dataset.theme = dataset.theme === 'dark' ? 'light' : 'dark';
  setCookie('wk_theme', dataset.theme);
};
main().catch((error) => {
  $(`[data-failed="${error.limit ?? ''}"]`).hidden = false;
  if (!error.limit) throw error;
});
