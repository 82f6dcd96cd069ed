// The guide `docs/app.md` as its readers follow it: its files as printed, its commands as printed, two people in two browsers.
import assert from 'node:assert/strict';
import { spawn, execFileSync } from 'node:child_process';
import { mkdirSync, mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { after, before, test } from 'node:test';
import { Node, closeBrowser, freePorts, look, until } from './browser.mjs';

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

/** A sample with the addresses of this test. */
function placed(text) {
  const places = { '127.0.0.1:5001': node.api, '127.0.0.1:5200': node.ws, '127.0.0.1:5400': node.clients };
  return Object.entries(places).reduce((so, [printed, own]) => so.replaceAll(printed, own), text);
}

before(async () => {
  const [settings] = samples('yaml');
  node = await Node.start(`\n${settings.replace(/^ +addr:.*\n/m, '')}`);
  folder = mkdtempSync(join(tmpdir(), 'wka'));
  const app = samples('js').slice(1, -1);
  site = await serve('wukongimjssdk-next', app.join('\n'));
  const withoutEdits = app.filter((step) => !step.includes('updateMessage')).join('\n');
  olderSite = await serve('wukongimjssdk', withoutEdits.replace(/^installMessageEditing.*$/m, () => samples('js').at(-1)));
});

/** Starts the backend of the guide with this package of the SDK and this `app.js`. Returns its address. */
async function serve(sdk, app) {
  const [cwd, [port], [server]] = [join(folder, sdk), await freePorts(1), samples('js')];
  assert.match(server, /listen\(8080, /);
  mkdirSync(join(cwd, 'node_modules'), { recursive: true });
  symlinkSync(join(process.env.WK_SDK_DIR, 'node_modules', sdk), join(cwd, 'node_modules/wukongimjssdk'));
  writeFileSync(join(cwd, 'backend.mjs'), server.replace('8080', String(port)));
  writeFileSync(join(cwd, 'index.html'), samples('html')[0]);
  writeFileSync(join(cwd, 'app.js'), `${placed(app)}\nglobalThis.app = { messages, readers, sdk };\n`);
  backends.push(spawn(process.execPath, ['backend.mjs'], { cwd, stdio: ['ignore', 'inherit', 'inherit'] }));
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
  await page.waitForFunction(() => globalThis.app);
  return page;
}

const line = (page, list, text) => page.locator(`#${list} li`, { hasText: text }).first();
const open = (page, name) => line(page, 'chats', new RegExp(`^${name}: `)).click();

async function write(page, text) {
  await page.fill('[name="words"]', text);
  await page.press('[name="words"]', 'Enter');
}

/** Changes a message on the page by the prompt that a double click opens. */
async function change(page, old, text) {
  page.once('dialog', (dialog) => dialog.accept(text));
  await line(page, 'messages', old).dblclick();
}

test('two people chat, edit and recall with the published SDK and a backend that only logs them in', async (t) => {
  const [ann, ben] = [await person(t, 'ann'), await person(t, 'ben')];
  await ann.fill('[name="who"]', 'ben');
  await ann.press('[name="who"]', 'Enter');
  await write(ann, 'at two');
  await line(ben, 'chats', 'ann: at two (1)').waitFor();
  await open(ben, 'ann');
  await line(ben, 'messages', 'ann: at two').waitFor();
  await write(ben, 'fine');
  await line(ann, 'messages', 'ben: fine').waitFor();

  await change(ann, 'at two', 'at three');
  await line(ben, 'messages', 'ann: at three').waitFor();
  await change(ben, 'fine', '');
  await line(ann, 'messages', 'ben recalled a message').waitFor();

  // Reading on one device is seen on the other one.
  const laptop = await person(t, 'ben');
  await write(ann, 'are you there?');
  await line(laptop, 'chats', /are you there\? \(0\)/).waitFor();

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
  type(answer.slice(answer.indexOf('event='), answer.indexOf('\n', answer.indexOf('event=')) + 1) + answer.slice(rest));
  await line(ann, 'messages', /^bot: It is noon\.$/).waitFor();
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
  // Eve has read it, Ben has not, and Ann asks.
  const counted = () => ann.evaluate(async () => {
    const { messages, readers } = globalThis.app;
    return (await readers([...messages.values()].find((message) => message.content.text === 'It is noon.')));
  });
  await until(async () => (await counted()).readed_count === 1, 'one reader');
  assert.equal((await counted()).unread_count, 1);
});
