// The guide `app.md` as its readers follow it: its files as printed, its commands as printed, two people in two
// browsers.
import assert from 'node:assert/strict';
import { spawn, execFileSync } from 'node:child_process';
import { createHmac } from 'node:crypto';
import { mkdirSync, mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { after, before, test } from 'node:test';
import { Node, closeBrowser, waitForCount, freePorts, openPage, saveScreenshot, until } from './browser.mjs';

const guide = readFileSync(new URL('../../../../docs/start/app.md', import.meta.url), 'utf8');

/** All samples of the guide in this language. */
const samples = (language) => [...guide.matchAll(new RegExp(`^\`\`\`${language}\n(.*?)^\`\`\`$`, 'gms'))].map(([, text]) => text);

const reactionsRecipe = /^```js\n(.*?)^```$/ms.exec(readFileSync(new URL('../../../../docs/build/messages.md', import.meta.url), 'utf8'))[1];

const [startBackend, createGroup, addMembers, streamReply] = samples('sh');

/** @type {Node} */
let node;
let secret = '';
let folder = '';
let site = '';
/** The same app with the SDK 1.3.5. */
let olderSite = '';
/** @type {import('node:child_process').ChildProcess[]} */
const backends = [];
/** Port of the webhook of the first backend, and what the backends have printed. */
let webhookPort = 0;
let backendOutput = '';
const isBackend = (sample) => sample.includes('createServer(');

/** A sample with the addresses of this test. */
function withTestAddresses(text) {
  const addresses = { '127.0.0.1:5001': node.api, '127.0.0.1:5200': node.ws, '127.0.0.1:5400': node.clients };
  return Object.entries(addresses).reduce((result, [documented, actual]) => result.replaceAll(documented, actual), text);
}

/** Runs `wksupervisor init` in `folder`, and adds the keys of the guide. Returns the file's text. */
function initConfig() {
  execFileSync(join(process.env.WK_BIN_DIR, 'wksupervisor'), ['init', '--config', 'wukongim.yaml'], { cwd: folder, env: { HOME: folder } });
  const [clients, webhook] = samples('yaml');
  const [section, ...lines] = clients.split('\n').filter((line) => line && !line.includes('…'));
  const config = readFileSync(join(folder, 'wukongim.yaml'), 'utf8').replace(section, [section, ...lines].join('\n')) + webhook;
  return config.replace(':8081', `:${webhookPort}`);
}

/** Runs commands of the guide in `folder`, and returns what they print. */
const shell = (script) => execFileSync('sh', ['-ec', script], { cwd: folder, encoding: 'utf8', stdio: ['ignore', 'pipe', 'pipe'] });

before(async () => {
  [webhookPort] = await freePorts(1);
  folder = mkdtempSync(join(tmpdir(), 'wka'));
  // A new device with more chats than this gets a cut response.
  const config = `${initConfig()}conversation: {userMaxCount: 102}\n`;
  // The test chooses the addresses on which the node listens.
  node = await Node.start(config.replace(/^( *addr|wsAddr|httpAddr):.*\n/gm, ''));
  node.token = /^managerToken: (.*)/m.exec(config)[1];
  secret = shell(startBackend.replace('node backend.mjs', 'printenv SECRET')).trim();
  const app = samples('js').filter((sample) => !isBackend(sample)).slice(0, -1);
  site = await serve('wukongimjssdk-next', app.join('\n'), webhookPort);
  const withoutEdits = app.filter((step) => !step.includes('updateMessage(')).join('\n');
  olderSite = await serve('wukongimjssdk', withoutEdits.replace(/^installMessageEditing.*$/m, () => samples('js').at(-1)), 0);
});

/** Starts the backend of the guide with this package of the SDK and this `app.js`. Returns its address. */
async function serve(sdk, app, hookPort) {
  const [cwd, [port], server] = [join(folder, sdk), await freePorts(1), samples('js').filter(isBackend).join('\n')];
  assert.match(server, /listen\(8080, /);
  mkdirSync(join(cwd, 'node_modules'), { recursive: true });
  symlinkSync(join(process.env.WK_SDK_DIR, 'node_modules', sdk), join(cwd, 'node_modules/wukongimjssdk'));
  writeFileSync(join(cwd, 'backend.mjs'), server.replace('8080', String(port)).replace('8081', String(hookPort)));
  writeFileSync(join(cwd, 'index.html'), samples('html')[0]);
  writeFileSync(join(cwd, 'app.js'), `${withTestAddresses(app)}\n${reactionsRecipe}\nglobalThis.app = { sdk, reactions, expire: (token) => { me.token = token }, setVersion: (time) => { version = time } };\n`);
  const backend = spawn(process.execPath, ['backend.mjs'], { cwd, env: { SECRET: secret }, stdio: ['ignore', 'pipe', 'inherit'] });
  backend.stdout.setEncoding('utf8').on('data', (text) => { backendOutput += text; });
  backends.push(backend);
  await until(async () => (await fetch(`http://127.0.0.1:${port}/`)).ok, 'the backend');
  return `127.0.0.1:${port}`;
}

after(async () => {
  for (const backend of backends) backend.kill();
  await closeBrowser();
  await node?.stop();
  if (folder) rmSync(folder, { recursive: true, force: true });
});

/** Types a command of the guide, after the lines that define `api`. Returns what it prints. */
const runCommand = (command) => shell(withTestAddresses(createGroup.slice(0, createGroup.indexOf('api /')) + command));

async function openApp(t, name, host = site) {
  const page = await openPage(t, { allowedHosts: [node.ws, node.clients], expectedErrors: /WebSocket|Failed to load/ });
  await page.goto(`http://${host}/?user=${name}`);
  await page.waitForFunction(() => globalThis.app?.sdk.connectManager.connected());
  return page;
}

const listItem = (page, list, text) => page.locator(`#${list} li`, { hasText: text }).first();
const waitForStatus = (page, text, status) => listItem(page, 'messages', text).getByText(status, { exact: true }).waitFor();
const base64 = (payload) => Buffer.from(JSON.stringify(payload)).toString('base64');
const openChat = (page, name) => listItem(page, 'chats', new RegExp(`^${name}: `)).click();

async function startChat(page, name) {
  await page.fill('[name="who"]', name);
  await page.press('[name="who"]', 'Enter');
}

/** A token of the guide's backend that expired an hour ago. */
function expiredToken(sub) {
  const encode = (value) => Buffer.from(JSON.stringify(value)).toString('base64url'), now = Date.now() / 1000;
  const text = `${encode({ alg: 'HS256' })}.${encode({ sub, flag: 1, iat: now - 7200, exp: now - 3600 })}`;
  return `${text}.${createHmac('sha256', secret).update(text).digest('base64url')}`;
}

/** Edits a message of a chat of two as a backend. */
async function moderate(login_uid, channel_id, seq, content) {
  const channel = { login_uid, channel_id, channel_type: 1 };
  const { messages: [{ message_idstr, version = '0' }] } = await node.call('/messages', { ...channel, message_seqs: [seq] });
  await node.call('/message/update', { ...channel, message_id: message_idstr, expected_version: version, payload: base64({ type: 1, content }) });
}

async function write(page, text) {
  await page.fill('[name="words"]', text);
  await page.press('[name="words"]', 'Enter');
}

/** Changes a message on the page by the prompt that its button opens. */
async function editMessage(page, old, text) {
  page.once('dialog', (dialog) => dialog.accept(text));
  await listItem(page, 'messages', old).getByRole('button', { name: 'Edit' }).click();
}

test('two users chat, edit and recall with the published SDK and a login-only backend', async (t) => {
  const [ann, ben] = [await openApp(t, 'ann'), await openApp(t, 'ben')];
  assert.equal(await ann.isVisible('[name="words"]'), false, 'no chat is open');
  await startChat(ann, 'ben');
  await write(ann, 'at two');
  await listItem(ben, 'chats', 'ann: at two (1)').waitFor();
  await waitForStatus(ann, 'at two', 'sent');
  await openChat(ben, 'ann');
  await waitForStatus(ann, 'at two', 'read by 1 of 1');
  await listItem(ben, 'messages', 'ann: at two').waitFor();
  await write(ben, 'fine');
  await listItem(ann, 'messages', 'ben: fine').waitFor();

  await editMessage(ann, 'at two', 'at three');
  await listItem(ben, 'messages', 'ann: at three').waitFor();
  await waitForStatus(ben, 'at three', 'edited');
  await listItem(ben, 'messages', 'fine').getByRole('button', { name: 'Recall' }).click();
  for (const page of [ann, ben]) await listItem(page, 'messages', 'ben recalled a message').waitFor();
  assert.equal(await ben.locator('#messages button').count(), 0, 'neither a recall nor a message of somebody else can be edited');

  // Reading on one device is seen on the other one.
  const laptop = await openApp(t, 'ben');
  await listItem(laptop, 'chats', 'ann: ').waitFor();
  await write(ann, 'are you there?');
  await listItem(laptop, 'chats', /are you there\?$/).waitFor();

  // An interrupted connection: what was written meanwhile arrives, once.
  await node.wkctl('restart', 'gateway');
  await write(ann, 'back again');
  await listItem(ben, 'messages', 'ann: back again').waitFor();
  assert.equal(await ben.locator('#messages li', { hasText: 'back again' }).count(), 1);

  // Ben is away while Ann writes more than one page.
  await ben.evaluate(() => globalThis.app.sdk.disconnect());
  for (let n = 0; n < 105; n += 1) await node.sendText('ann', 'ben', 1, `missed ${n}.`);
  await ben.evaluate(() => globalThis.app.sdk.connect());
  await listItem(ben, 'messages', 'missed 104.').waitFor();
  assert.equal(await ben.locator('#messages li', { hasText: 'missed' }).count(), 105);
});

test('screenshot: a chat with an edit, a recall and read receipts', async (t) => {
  await node.sendText('eve', 'mia', 1, 'See you on Friday');
  await node.sendText('josé', 'mia', 1, 'Here are the slides');
  const [mia, tom] = [await openApp(t, 'mia'), await openApp(t, 'tom')];
  await startChat(mia, 'tom');
  await write(mia, 'Lunch at 12:00?');
  await openChat(tom, 'mia');
  await waitForStatus(mia, 'Lunch', 'read by 1 of 1');
  await editMessage(mia, 'Lunch', 'Lunch at 12:30?');
  await write(tom, 'Wrong chat');
  await waitForStatus(tom, 'Wrong chat', 'read by 1 of 1');
  await listItem(tom, 'messages', 'Wrong chat').getByRole('button', { name: 'Recall' }).click();
  await write(tom, 'Yes, I have booked a table');
  for (const text of ['Lunch at 12:30?', 'tom recalled a message', 'booked a table']) await listItem(mia, 'messages', text).waitFor();
  await listItem(mia, 'chats', 'josé: Here are the slides (1)').waitFor();
  await saveScreenshot(mia, 'app', { width: 832, height: 305 });
});

test('a slow list of chats does not undo what another device has read', async (t) => {
  await node.sendText('kim', 'lee', 1, 'hello');
  const [phone, laptop] = [await openApp(t, 'lee'), await openApp(t, 'lee', olderSite)];
  await listItem(laptop, 'chats', 'kim: hello (1)').waitFor();
  let reading;
  await laptop.route('**/conversation/sync', async (route) => {
    const response = await route.fetch();
    await (reading ??= openChat(phone, 'kim').then(() => listItem(laptop, 'chats', /hello$/).waitFor()));
    await route.fulfill({ response });
  });
  const unread = await laptop.evaluate(async () => {
    const chats = globalThis.app.sdk.conversationManager;
    await chats.sync();
    return chats.conversations[0].unread;
  });
  await laptop.unrouteAll({ behavior: 'wait' });
  assert.equal(unread, 0);
});

test('a group pages through history, adds members and streams a reply', async (t) => {
  runCommand(createGroup);
  const [ann, eve, older] = [await openApp(t, 'ann'), await openApp(t, 'eve'), await openApp(t, 'ann', olderSite)];
  for (let n = 0; n < 40; n += 1) await node.sendText('ben', 'team', 2, `note ${n}.`);
  await openChat(ann, 'team');
  await listItem(ann, 'messages', 'note 39.').waitFor();
  assert.equal(await ann.locator('#messages li').count(), 30);
  await ann.click('#older');
  await listItem(ann, 'messages', 'ann: Welcome!').waitFor();
  await ann.click('#older');
  assert.equal(await ann.locator('#messages li').count(), 41);

  await openChat(older, 'team');
  await listItem(older, 'messages', 'note 39.').waitFor();

  runCommand(addMembers);
  // The answer as it is typed: first without the commands after its first words.
  const rest = streamReply.indexOf('\n', streamReply.indexOf('It is')) + 1;
  runCommand(streamReply.slice(0, rest));
  await listItem(ann, 'messages', /^bot: It is $/).waitFor();
  // Somebody who comes in the middle of the answer sees its beginning.
  const late = await openApp(t, '王芳');
  await listItem(late, 'chats', 'team: It is').waitFor();
  await openChat(late, 'team');
  await listItem(late, 'messages', /^bot: It is $/).waitFor();
  runCommand(streamReply.slice(streamReply.indexOf('event='), streamReply.indexOf('\n', streamReply.indexOf('event=')) + 1) + streamReply.slice(rest));
  for (const page of [ann, late]) await listItem(page, 'messages', /^bot: It is noon\.$/).waitFor();
  // The SDK 1.3.5 shows the text once, as it grows and from the history.
  await listItem(older, 'messages', /^bot: It is noon\.$/).waitFor();
  await older.reload();
  await openChat(older, 'team');
  await listItem(older, 'messages', /^bot: It is noon\.$/).waitFor();
  assert.equal(await older.locator('#messages li', { hasText: 'noon' }).count(), 1);
  await listItem(eve, 'chats', 'team: It is noon.').waitFor();
  await openChat(eve, 'team');
  await listItem(eve, 'messages', /^bot: It is noon\.$/).waitFor();
  assert.equal(await eve.locator('#messages li').count(), 1, 'nothing from before');
  // Eve and 王芳 read it, Ben does not.
  await write(ann, 'thanks');
  await waitForStatus(ann, 'thanks', 'read by 2 of 3');
});

test('non-ASCII names work, HTML is escaped, and malformed payloads are tolerated', async (t) => {
  await node.sendText('josé', '王芳', 1, '<b>你好</b>');
  const send = (from_uid, payload) => node.call('/message/send', { from_uid, channel_id: '王芳', channel_type: 1, payload: base64(payload) });
  await send('josé', { type: 99, cmd: 'react' });
  await send('odd', { type: 1000, extra: [{}] });
  await send('odder', { type: 1, content: { toString: 1 } });
  await node.call('/message/send', { from_uid: 'raw', channel_id: '王芳', channel_type: 1, payload: btoa('not JSON') });
  await listItem(await openApp(t, '王芳', olderSite), 'chats', 'raw: ').waitFor();
  const [fang, jose] = [await openApp(t, '王芳'), await openApp(t, 'josé')];
  for (const name of ['odd', 'odder']) await listItem(fang, 'chats', `${name}: (unreadable message)`).waitFor();
  await openChat(fang, 'josé');
  await openChat(jose, '王芳');
  for (const page of [fang, jose]) await listItem(page, 'messages', 'josé: <b>你好</b>').waitFor();
  assert.equal(await fang.locator('#messages li').count(), 1, 'a command is no line');

  // Times of chats are whole seconds.
  const second = Math.floor(Date.now() / 1000);
  await until(() => Date.now() / 1000 >= second + 1);
  await node.sendText('odd', '王芳', 1, 'to the top');
  await fang.locator('#chats li:first-child', { hasText: 'odd: to the top' }).waitFor();
});

test('refused messages and edits show their reason', async (t) => {
  runCommand(samples('sh').at(-1));
  const eve = await openApp(t, 'eve');
  await startChat(eve, 'ben');
  await write(eve, 'let me in');
  await waitForStatus(eve, 'let me in', 'not sent: reason 4');
  await listItem(eve, 'chats', 'ben: not sent').waitFor();

  await startChat(eve, 'max');
  for (const text of ['rude', 'sorry']) await write(eve, text);
  await waitForStatus(eve, 'sorry', 'sent');
  await moderate('eve', 'max', 1, 'removed');
  await editMessage(eve, 'removed', 'rude again');
  await eve.locator('#notice', { hasText: 'a backend has edited' }).waitFor();
  await openChat(eve, 'ben');
  await waitForStatus(eve, 'let me in', 'not sent: reason 4');

  await node.call('/user/device_quit', { uid: 'eve', device_flag: -1 });
  await eve.getByText('You are signed out').waitFor();
  await write(eve, 'anybody?');
  await waitForStatus(eve, 'anybody?', 'not sent: signed out');
});

test('the app renews an expired token and retries after 503', async (t) => {
  await node.sendText('lea', 'kim', 1, 'first');
  const kim = await openApp(t, 'kim');
  await listItem(kim, 'chats', 'lea: first').waitFor();
  // More refusals than the SDK's own three attempts.
  let refusals = 4;
  const busy = { status: 503, json: {}, headers: { 'Retry-After': '0', 'Access-Control-Allow-Origin': '*', 'Access-Control-Expose-Headers': 'Retry-After' } };
  await kim.route('**/channel/messagesync', (route) => refusals-- > 0 ? route.fulfill(busy) : route.continue());
  await kim.evaluate((token) => globalThis.app.expire(token), expiredToken('kim'));
  await openChat(kim, 'lea');
  await listItem(kim, 'messages', 'lea: first').waitFor();

  // The token has expired when the SDK connects again.
  await kim.evaluate(() => globalThis.app.sdk.disconnect());
  await node.sendText('lea', 'kim', 1, 'second');
  await kim.evaluate((token) => { globalThis.app.sdk.config.token = token; globalThis.app.sdk.connect(); }, expiredToken('kim'));
  await listItem(kim, 'messages', 'lea: second').waitFor();
  await moderate('kim', 'lea', 1, 'edited since');
  await listItem(kim, 'messages', 'lea: edited since').waitFor();
});

test('a search finds parts of texts in own chats, page by page', async (t) => {
  for (let n = 0; n < 21; n += 1) await node.sendText('uma', 'vic', 1, `<b>Café</b> 已添加为好友 ${n}.`);
  await node.sendText('uma', 'wes', 1, 'cafe 添加, not for Vic');
  const vic = await openApp(t, 'vic');
  const search = async (text) => { await vic.fill('#search', text); await vic.press('#search', 'Enter'); };
  await listItem(vic, 'chats', 'uma: ').waitFor();
  await search('cafe 添加');
  await vic.getByText('Searched back to').waitFor();
  await vic.click('#further');
  await vic.getByText('21 found').waitFor();
  await listItem(vic, 'hits', 'uma in uma: <b>Café</b> 已添加为好友 0.').click();
  await listItem(vic, 'messages', '好友 20.').waitFor();
  await search('long '.repeat(300));
  await vic.locator('#searched', { hasText: '1024 bytes' }).waitFor();
});

/** The app of this user with both versions of the SDK. */
const openBoth = (t, name) => Promise.all([site, olderSite].map((host) => openApp(t, name, host)));
const goOffline = (pages) => Promise.all(pages.map((page) => page.evaluate(() => globalThis.app.sdk.disconnect())));
const goOnline = (pages) => Promise.all(pages.map((page) => page.evaluate(() => globalThis.app.sdk.connect())));
const waitForTexts = (page, selector, texts) => until(async () => {
  assert.deepEqual(await page.locator(selector).allTextContents(), texts);
  return true;
}, selector);

test('the provider gets all chats, and every change that a device has missed', async (t) => {
  const fans = Array.from({ length: 105 }, (_, n) => `fan${n}`);
  const change = (path, channel_id) => node.call(`/conversations/${path}`, { uid: 'star', channel_id, channel_type: 1 });
  await Promise.all(fans.map((fan) => node.sendText(fan, 'star', 1, 'hello')));
  await until(async () => (await node.call('/conversations/unread', { uids: ['star'] }))[0].unread === 105, 'all conversations');
  const pages = await openBoth(t, 'star');
  const waitForChats = (hasText, count) => Promise.all(pages.map((page) => waitForCount(page.locator('#chats li', { hasText }), count)));
  await waitForChats('hello (1)', 105);

  await openChat(pages[0], 'fan0');
  await listItem(pages[0], 'messages', 'hello').waitFor();
  await change('delete', 'fan0');
  await waitForChats('hello', 104);
  await waitForCount(pages[0].locator('#messages li'), 0);

  await goOffline(pages);
  await Promise.all(fans.slice(2).map((fan) => change('clearUnread', fan)));
  await change('delete', 'fan1');
  await goOnline(pages);
  await waitForChats(/hello$/, 103);
  await waitForChats('hello', 103);

  // The version is older than the node's memory of removals.
  await goOffline(pages);
  await change('delete', 'fan2');
  for (const page of pages) await page.evaluate(() => globalThis.app.setVersion((Date.now() - 40 * 86_400_000) * 1e6));
  await goOnline(pages);
  await waitForChats('hello', 102);
});

async function checkExpiry(t, host, n) {
  const [from, to] = [`spy${n}`, `chief${n}`];
  await node.sendText(from, to, 1, 'kept');
  const [sender, list, offlineList, offlineChat] = await Promise.all([from, to, to, from].map((name) => openApp(t, name, host)));
  for (const page of [sender, offlineChat]) {
    await openChat(page, to);
    await listItem(page, 'messages', 'kept').waitFor();
  }
  // The SDK writes the packet into the closed socket, and sends it again after the login.
  await goOffline([sender]);
  await sender.selectOption('#lifetime', '5');
  await write(sender, 'secret');
  await sender.waitForFunction(() => globalThis.app.sdk.chatManager.sendPacketQueue.length === 0);
  // These two leave as soon as they have the text, so they miss the command.
  for (const page of [offlineList, offlineChat]) {
    await page.evaluate(() => globalThis.app.sdk.chatManager.addMessageListener(() => globalThis.app.sdk.disconnect()));
  }
  const wasCounted = listItem(list, 'chats', 'secret (2)').waitFor();
  await goOnline([sender]);
  await wasCounted;
  const requests = [];
  list.on('request', (request) => requests.push(request.url()));
  await waitForTexts(sender, '#messages li div', [`${from}: kept`]);
  await waitForTexts(sender, '#chats li', [`${to}: kept`]);
  await waitForTexts(list, '#chats li', [`${from}:  (1)`]);
  assert.deepEqual(requests, []);

  await waitForTexts(offlineList, '#chats li', [`${from}: secret (2)`]);
  await listItem(offlineChat, 'messages', 'secret').waitFor();
  await goOnline([offlineList, offlineChat]);
  await waitForTexts(offlineList, '#chats li', [`${from}: kept (1)`]);
  await waitForTexts(offlineChat, '#messages li div', [`${from}: kept`]);
}

test('messages disappear with their preview and count, online and offline', async (t) => {
  await Promise.all([site, olderSite].map((host, n) => checkExpiry(t, host, n)));
});

test('the recipe for reactions fetches only for the open chat, and only after many changes', async (t) => {
  const crowd = Array.from({ length: 30 }, (_, n) => `guest${n}`);
  const channel = { channel_id: 'party', channel_type: 2 };
  await node.call('/channel', { ...channel, subscribers: ['host', ...crowd] });
  await node.sendText('host', 'party', 2, 'welcome');
  const { messages: [{ message_idstr: message_id }] } = await node.call('/messages', { ...channel, login_uid: 'host', message_seqs: [1] });
  const react = (login_uid, emoji) => node.call('/message/react', { ...channel, login_uid, message_id, emoji });
  const pages = await openBoth(t, 'host');
  const closed = await openApp(t, 'host');
  const waitForReactions = (expected) => Promise.all(pages.map((page) => until(async () => {
    const { totals, own } = await page.evaluate(() => globalThis.app.reactions.get('party:2:1'));
    assert.deepEqual({ totals, own }, expected);
    return true;
  }, 'the reactions')));
  const fetchers = new Set();
  for (const page of pages) {
    await openChat(page, 'party');
    await listItem(page, 'messages', 'welcome').waitFor();
  }
  for (const page of [...pages, closed]) page.on('request', (request) => { if (/messagesync|reactions/.test(request.url())) fetchers.add(page); });
  await react('host', '👍');
  await waitForReactions({ totals: [{ emoji: '👍', count: 1 }], own: '👍' });
  assert.equal(fetchers.size, 0);
  await Promise.all(crowd.map((guest) => react(guest, '👍')));
  await react('host', '');
  await waitForReactions({ totals: [{ emoji: '👍', count: 30 }], own: undefined });
  assert.equal(fetchers.has(closed), false);
});

test('the backend signs tokens for phones and is notified of offline users', async () => {
  const { token } = await (await fetch(`http://${site}/login?user=joe&device=phone`)).json();
  const { flag, level } = JSON.parse(Buffer.from(token.split('.')[1], 'base64url').toString());
  assert.deepEqual([flag, level], [0, 1]);
  await node.sendText('王芳', 'joe', 1, 'wake up');
  await until(() => backendOutput.includes('ring joe: a message from 王芳'), 'the webhook');
});
