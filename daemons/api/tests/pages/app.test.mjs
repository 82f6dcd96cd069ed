// The guide `docs/app.md` as its readers follow it: its files as printed, its commands as printed, two people in two
// browsers.
import assert from 'node:assert/strict';
import { spawn, execFileSync } from 'node:child_process';
import { createHmac } from 'node:crypto';
import { mkdirSync, mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { after, before, test } from 'node:test';
import { Node, closeBrowser, counts, freePorts, look, until } from './browser.mjs';

const guide = readFileSync(new URL('../../../../docs/app.md', import.meta.url), 'utf8');

/** All samples of the guide in this language. */
const samples = (language) => [...guide.matchAll(new RegExp(`^\`\`\`${language}\n(.*?)^\`\`\`$`, 'gms'))].map(([, text]) => text);

/** @type {Node} */
let node;
let folder = '';
let site = '';
/** The same app with the SDK 1.3.5. */
let olderSite = '';
/** @type {import('node:child_process').ChildProcess[]} */
const backends = [];
/** Port of the webhook of the first backend, and what the backends have printed. */
let hook = 0;
let printed = '';
const isBackend = (sample) => sample.includes('createServer(');

/** A sample with the addresses of this test. */
function placed(text) {
  const places = { '127.0.0.1:5001': node.api, '127.0.0.1:5200': node.ws, '127.0.0.1:5400': node.clients };
  return Object.entries(places).reduce((so, [printed, own]) => so.replaceAll(printed, own), text);
}

before(async () => {
  [hook] = await freePorts(1);
  const settings = samples('yaml').join('').replace(/^ +addr:.*\n/m, '').replace('8081', String(hook));
  node = await Node.start(`\n${settings}`);
  folder = mkdtempSync(join(tmpdir(), 'wka'));
  const app = samples('js').filter((sample) => !isBackend(sample)).slice(0, -1);
  site = await serve('wukongimjssdk-next', app.join('\n'), hook);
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
  writeFileSync(join(cwd, 'app.js'), `${placed(app)}\nglobalThis.app = { sdk, expire: (token) => { me.token = token } };\n`);
  const backend = spawn(process.execPath, ['backend.mjs'], { cwd, stdio: ['ignore', 'pipe', 'inherit'] });
  backend.stdout.setEncoding('utf8').on('data', (text) => { printed += text; });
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

/** Types a command of the guide, and returns what it prints. */
const type = (command) => execFileSync('sh', ['-ec', `api=http://${node.api}\n${placed(command)}`], { encoding: 'utf8', stdio: ['ignore', 'pipe', 'pipe'] });

async function person(t, name, at = site) {
  const page = await look(t, { also: [node.ws, node.clients], expects: /WebSocket|Failed to load/ });
  await page.goto(`http://${at}/?user=${name}`);
  await page.waitForFunction(() => globalThis.app?.sdk.connectManager.connected());
  return page;
}

const line = (page, list, text) => page.locator(`#${list} li`, { hasText: text }).first();
const state = (page, text, wanted) => line(page, 'messages', text).getByText(wanted, { exact: true }).waitFor();
const base64 = (payload) => Buffer.from(JSON.stringify(payload)).toString('base64');
const open = (page, name) => line(page, 'chats', new RegExp(`^${name}: `)).click();

async function start(page, name) {
  await page.fill('[name="who"]', name);
  await page.press('[name="who"]', 'Enter');
}

/** A token of the guide's backend that expired an hour ago. */
function expired(sub) {
  const encode = (value) => Buffer.from(JSON.stringify(value)).toString('base64url'), now = Date.now() / 1000;
  const text = `${encode({ alg: 'HS256' })}.${encode({ sub, flag: 1, iat: now - 7200, exp: now - 3600 })}`;
  return `${text}.${createHmac('sha256', /secret: (.*)/.exec(guide)[1]).update(text).digest('base64url')}`;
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
async function change(page, old, text) {
  page.once('dialog', (dialog) => dialog.accept(text));
  await line(page, 'messages', old).getByRole('button', { name: 'Edit' }).click();
}

test('two people chat, edit and recall with the published SDK and a backend that only logs them in', async (t) => {
  const [ann, ben] = [await person(t, 'ann'), await person(t, 'ben')];
  assert.equal(await ann.isVisible('[name="words"]'), false, 'no chat is open');
  await start(ann, 'ben');
  await write(ann, 'at two');
  await line(ben, 'chats', 'ann: at two (1)').waitFor();
  await state(ann, 'at two', 'sent');
  await open(ben, 'ann');
  await state(ann, 'at two', 'read by 1 of 1');
  await line(ben, 'messages', 'ann: at two').waitFor();
  await write(ben, 'fine');
  await line(ann, 'messages', 'ben: fine').waitFor();

  await change(ann, 'at two', 'at three');
  await line(ben, 'messages', 'ann: at three').waitFor();
  await state(ben, 'at three', 'edited');
  await line(ben, 'messages', 'fine').getByRole('button', { name: 'Recall' }).click();
  for (const page of [ann, ben]) await line(page, 'messages', 'ben recalled a message').waitFor();
  assert.equal(await ben.locator('#messages button').count(), 0, 'neither a recall nor a message of somebody else can be edited');

  // Reading on one device is seen on the other one.
  const laptop = await person(t, 'ben');
  await write(ann, 'are you there?');
  await line(laptop, 'chats', /are you there\?$/).waitFor();

  // An interrupted connection: what was written meanwhile arrives, once.
  await node.wkctl('restart', 'gateway');
  await write(ann, 'back again');
  await line(ben, 'messages', 'ann: back again').waitFor();
  assert.equal(await ben.locator('#messages li', { hasText: 'back again' }).count(), 1);

  // Ben is away while Ann writes more than one page.
  await ben.evaluate(() => globalThis.app.sdk.disconnect());
  for (let n = 0; n < 105; n += 1) await node.message('ann', 'ben', 1, `missed ${n}.`);
  await ben.evaluate(() => globalThis.app.sdk.connect());
  await line(ben, 'messages', 'missed 104.').waitFor();
  assert.equal(await ben.locator('#messages li', { hasText: 'missed' }).count(), 105);
});

test('a group has old pages, new members and an assistant', async (t) => {
  const [make, grow, answer] = samples('sh');
  type(make);
  const [ann, eve, older] = [await person(t, 'ann'), await person(t, 'eve'), await person(t, 'ann', olderSite)];
  for (let n = 0; n < 40; n += 1) await node.message('ben', 'team', 2, `note ${n}.`);
  await open(ann, 'team');
  await line(ann, 'messages', 'note 39.').waitFor();
  assert.equal(await ann.locator('#messages li').count(), 30);
  await ann.click('#older');
  await line(ann, 'messages', 'ann: Welcome!').waitFor();
  await ann.click('#older');
  assert.equal(await ann.locator('#messages li').count(), 41);

  await open(older, 'team');
  await line(older, 'messages', 'note 39.').waitFor();

  type(grow);
  // The answer as it is typed: first without the commands after its first words.
  const rest = answer.indexOf('\n', answer.indexOf('It is')) + 1;
  type(answer.slice(0, rest));
  await line(ann, 'messages', /^bot: It is $/).waitFor();
  // Somebody who comes in the middle of the answer sees its beginning.
  const late = await person(t, '王芳');
  await line(late, 'chats', 'team: It is').waitFor();
  await open(late, 'team');
  await line(late, 'messages', /^bot: It is $/).waitFor();
  type(answer.slice(answer.indexOf('event='), answer.indexOf('\n', answer.indexOf('event=')) + 1) + answer.slice(rest));
  for (const page of [ann, late]) await line(page, 'messages', /^bot: It is noon\.$/).waitFor();
  // The SDK 1.3.5 shows the text once, as it grows and from the history.
  await line(older, 'messages', /^bot: It is noon\.$/).waitFor();
  await older.reload();
  await open(older, 'team');
  await line(older, 'messages', /^bot: It is noon\.$/).waitFor();
  assert.equal(await older.locator('#messages li', { hasText: 'noon' }).count(), 1);
  await line(eve, 'chats', 'team: It is noon.').waitFor();
  await open(eve, 'team');
  await line(eve, 'messages', /^bot: It is noon\.$/).waitFor();
  assert.equal(await eve.locator('#messages li').count(), 1, 'nothing from before');
  // Eve and 王芳 read it, Ben does not.
  await write(ann, 'thanks');
  await state(ann, 'thanks', 'read by 2 of 3');
});

test('names need not be ASCII, text stays text, and odd payloads break nothing', async (t) => {
  await node.message('josé', '王芳', 1, '<b>你好</b>');
  const send = (from_uid, payload) => node.call('/message/send', { from_uid, channel_id: '王芳', channel_type: 1, payload: base64(payload) });
  await send('josé', { type: 99, cmd: 'react' });
  await send('odd', { type: 1000, extra: [{}] });
  await send('odder', { type: 1, content: { toString: 1 } });
  const [fang, jose] = [await person(t, '王芳'), await person(t, 'josé')];
  for (const name of ['odd', 'odder']) await line(fang, 'chats', `${name}: (unreadable message)`).waitFor();
  await open(fang, 'josé');
  await open(jose, '王芳');
  for (const page of [fang, jose]) await line(page, 'messages', 'josé: <b>你好</b>').waitFor();
  assert.equal(await fang.locator('#messages li').count(), 1, 'a command is no line');

  // Times of chats are whole seconds.
  const second = Math.floor(Date.now() / 1000);
  await until(() => Date.now() / 1000 >= second + 1);
  await node.message('odd', '王芳', 1, 'to the top');
  await fang.locator('#chats li:first-child', { hasText: 'odd: to the top' }).waitFor();
});

test('refused messages and edits are shown as such', async (t) => {
  type(samples('sh').at(-1));
  const eve = await person(t, 'eve');
  await start(eve, 'ben');
  await write(eve, 'let me in');
  await state(eve, 'let me in', 'not sent: reason 4');
  await line(eve, 'chats', 'ben: not sent').waitFor();

  await start(eve, 'max');
  for (const text of ['rude', 'sorry']) await write(eve, text);
  await state(eve, 'sorry', 'sent');
  await moderate('eve', 'max', 1, 'removed');
  await change(eve, 'removed', 'rude again');
  await eve.locator('#notice', { hasText: 'a backend has edited' }).waitFor();
  await open(eve, 'ben');
  await state(eve, 'let me in', 'not sent: reason 4');

  await node.call('/user/device_quit', { uid: 'eve', device_flag: -1 });
  await eve.getByText('You are signed out').waitFor();
  await write(eve, 'anybody?');
  await state(eve, 'anybody?', 'not sent: signed out');
});

test('the page renews an expired token, and waits for a busy node', async (t) => {
  await node.message('lea', 'kim', 1, 'first');
  const kim = await person(t, 'kim');
  await line(kim, 'chats', 'lea: first').waitFor();
  // More refusals than the SDK's own three attempts.
  let refusals = 4;
  const busy = { status: 503, json: {}, headers: { 'Retry-After': '0', 'Access-Control-Allow-Origin': '*', 'Access-Control-Expose-Headers': 'Retry-After' } };
  await kim.route('**/channel/messagesync', (route) => refusals-- > 0 ? route.fulfill(busy) : route.continue());
  await kim.evaluate((token) => globalThis.app.expire(token), expired('kim'));
  await open(kim, 'lea');
  await line(kim, 'messages', 'lea: first').waitFor();

  // The token has expired when the SDK connects again.
  await kim.evaluate(() => globalThis.app.sdk.disconnect());
  await node.message('lea', 'kim', 1, 'second');
  await kim.evaluate((token) => { globalThis.app.sdk.config.token = token; globalThis.app.sdk.connect(); }, expired('kim'));
  await line(kim, 'messages', 'lea: second').waitFor();
  await moderate('kim', 'lea', 1, 'edited since');
  await line(kim, 'messages', 'lea: edited since').waitFor();
});

test('the list has further pages', async (t) => {
  await Promise.all(Array.from({ length: 105 }, (_, n) => node.message(`fan${n}`, 'star', 1, 'hello')));
  await until(async () => (await node.call('/conversation/sync', { uid: 'star', msg_count: 1 })).length === 105, 'all conversations');
  for (const at of [site, olderSite]) {
    const star = await person(t, 'star', at);
    await counts(star.locator('#chats li'), 100);
    await star.click('#more');
    await counts(star.locator('#chats li'), 105);
  }
});

test('the backend signs tokens for phones, and rings those that are offline', async () => {
  const { token } = await (await fetch(`http://${site}/login?user=joe&device=phone`)).json();
  const { flag, level } = JSON.parse(Buffer.from(token.split('.')[1], 'base64url').toString());
  assert.deepEqual([flag, level], [0, 1]);
  await node.message('王芳', 'joe', 1, 'wake up');
  await until(() => printed.includes('ring joe: a message from 王芳'), 'the webhook');
});
