/**
 * A node of the programs under test, and a real Chromium that looks at its pages.
 *
 * Every page that a test opens is watched: an error of a script, a message in the console, or a request to another server than the node fails the
 * test. `WK_BIN_DIR` and `WK_SDK_DIR` come from `cargo xtask pages`; `WK_CHROMIUM` names a browser that is not on the PATH.
 */
import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { accessSync, constants, mkdtempSync, openSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { delimiter, join } from 'node:path';
import { setTimeout as pause } from 'node:timers/promises';

const packages = createRequire(join(process.env.WK_SDK_DIR, 'package.json'));
const { chromium } = packages('playwright-core');
const axe = readFileSync(packages.resolve('axe-core/axe.min.js'), 'utf8');

/** Operators of every node here: `ann` may do everything, `guest` looks, `clerk` looks and reads no messages. */
export const PASSWORDS = { ann: 'pwd', guest: 'guest', clerk: 'clerk' };
const RIGHTS = { ann: '*', guest: '[*:r]', clerk: '[*:r,texts:none]' };

/** Listens on a port. Resolves to the server, or to nothing if the port is taken. */
const listen = (port) => new Promise((done) => {
  const server = createServer().once('error', () => done(undefined)).listen(port, '127.0.0.1', () => done(server));
});

/**
 * Reserves a block of ports for this process, by listening on the first of them until the process ends. Files of tests run in parallel, so a port
 * must stay free until a node binds it. The blocks are below the ephemeral range, which the kernel assigns to other programs.
 */
async function reservePorts() {
  const size = 200;
  for (let first = 12000; first < 20000; first += size) {
    const lock = await listen(first);
    if (!lock) continue;
    lock.unref();
    return Array.from({ length: size - 1 }, (_, n) => first + 1 + n);
  }
  throw new Error('no block of ports is free');
}

const unusedPorts = await reservePorts();

/** Ports that no process uses. None is returned twice. */
export async function freePorts(count) {
  const ports = [];
  while (ports.length < count) {
    const port = unusedPorts.shift();
    assert.ok(port, 'the reserved ports are used up');
    const probe = await listen(port);
    if (!probe) continue;
    await new Promise((done) => probe.close(done));
    ports.push(port);
  }
  return ports;
}

/** For everything that comes by itself: a busy machine may need that long. Unit: s. */
const PATIENCE = 90;

/** Waits until `check` gives something; its last error is told when it never does. */
export async function until(check, what = 'it', seconds = PATIENCE) {
  const end = Date.now() + seconds * 1000;
  for (let last; ; await pause(50)) {
    try {
      const found = await check();
      if (found) return found;
      last = found;
    } catch (error) {
      last = error;
    }
    if (Date.now() > end) throw new Error(`${what}: not within ${seconds} s`, { cause: last });
  }
}

/** A running node. Its addresses are `host:port`. */
export class Node {
  api = '';
  manager = '';
  tcp = '';
  ws = '';
  demo = '';
  clients = '';
  folder = '';
  /** @type {import('node:child_process').ChildProcess} */
  process;

  /** Starts one; `settings`: further lines of its configuration, `environment`: further variables. */
  static async start(settings = '', environment = {}) {
    const node = new Node();
    const [api, manager, tcp, ws, demo, clients, cluster] = (await freePorts(7)).map((port) => `127.0.0.1:${port}`);
    Object.assign(node, { api, manager, tcp, ws, demo, clients, folder: mkdtempSync(join(tmpdir(), 'wkp')) });
    const users = Object.entries(PASSWORDS).map(([name, password]) => `${name}:${password}:${RIGHTS[name]}`);
    const config = join(node.folder, 'wukongim.yaml');
    const lines = [
      `rootDir: ${node.folder}`, `addr: tcp://${tcp}`, `wsAddr: ws://${ws}`, `httpAddr: ${api}`,
      `cluster: {nodeId: 7, addr: "tcp://${cluster}"}`, `supervisor: {runtimeDir: ${node.folder}/r}`,
      `external: {ip: 127.0.0.1, tcpAddr: "${tcp}", wsAddr: "ws://${ws}"}`,
    ];
    const sections = { manager: `addr: "${manager}"`, demo: `addr: "${demo}"`, auth: `users: ${JSON.stringify(users)}` };
    // A section of the test's own goes on with ours.
    for (const [name, line] of Object.entries(sections)) {
      if (settings.includes(`\n${name}:\n`)) settings = settings.replace(`\n${name}:\n`, `\n${name}:\n  ${line}\n`);
      else lines.push(`${name}:\n  ${line}`);
    }
    // The port for clients is only open if the test configures it.
    settings = settings.replace('\nclients:\n', `\nclients:\n  addr: "${clients}"\n`);
    writeFileSync(config, `${lines.join('\n')}\n${settings}\n`);
    const output = openSync(join(node.folder, 'out'), 'w');
    node.process = spawn(join(process.env.WK_BIN_DIR, 'wksupervisor'), ['run', '--config', config],
      { stdio: ['ignore', output, output], env: { ...process.env, ...environment } });
    await until(async () => {
      if (node.process.exitCode !== null) throw new Error(readFileSync(join(node.folder, 'out'), 'utf8'));
      return (await fetch(`http://${api}/readyz`)).ok;
    }, 'the node is ready');
    return node;
  }

  /** Calls the business API: `POST` with a body, else `GET`. Answers with the decoded body. */
  async call(path, body) {
    const answer = await fetch(`http://${this.api}${path}`, body === undefined ? {} : { method: 'POST', body: JSON.stringify(body) });
    const text = await answer.text();
    assert.ok(answer.ok, `${path}: ${answer.status} ${text}`);
    return JSON.parse(text);
  }

  /** Sends a text message. */
  message(from_uid, channel_id, channel_type, text) {
    const payload = Buffer.from(JSON.stringify({ type: 1, content: text })).toString('base64');
    return this.call('/message/send', { header: { red_dot: 1 }, from_uid, channel_id, channel_type, payload });
  }

  /** Runs `wkctl` on this node; answers with what it printed. */
  async wkctl(...words) {
    const child = spawn(join(process.env.WK_BIN_DIR, 'wkctl'), ['--runtime', join(this.folder, 'r', '7'), ...words], { stdio: ['ignore', 'pipe', 'pipe'] });
    let [out, err] = ['', ''];
    child.stdout.on('data', (data) => { out += data; });
    child.stderr.on('data', (data) => { err += data; });
    const code = await new Promise((done) => child.on('close', done));
    assert.equal(code, 0, `wkctl ${words.join(' ')}: ${err}`);
    return out;
  }

  async stop() {
    this.process.kill('SIGTERM');
    await until(() => this.process.exitCode !== null || this.process.signalCode, 'the node ends');
    rmSync(this.folder, { recursive: true, force: true, maxRetries: 5 });
  }
}

function found() {
  // The headless shell has the same engine, and needs half the CPU time.
  const names = ['chromium-headless-shell', 'chromium', 'chromium-browser', 'google-chrome', 'google-chrome-stable'];
  const all = names.flatMap((name) => (process.env.PATH ?? '').split(delimiter).map((folder) => join(folder, name)));
  const there = (path) => { try { accessSync(path, constants.X_OK); return true; } catch { return false; } };
  const path = process.env.WK_CHROMIUM ?? all.find(there);
  if (!path) throw new Error('no Chromium: install the package chromium-headless-shell, or name a browser with WK_CHROMIUM');
  return path;
}

let browser;

/** Closes the browser of this file; call it in `after`. */
export async function closeBrowser() {
  await browser?.close();
  browser = undefined;
}

/**
 * How somebody looks at a page.
 * @typedef {object} Eyes
 * @property {number} [width]
 * @property {boolean} [zh]
 * @property {boolean} [dark]
 * @property {string} [locale] of the browser, unless `zh` says it
 * @property {string} [timezoneId]
 * @property {boolean} [script]
 * @property {RegExp} [expects] messages in the console that are no fault
 * @property {string[]} [also] further servers that the page may ask, as `host:port`
 * @property {string} [as] operator
 * @property {boolean} [trusting] takes any certificate
 * @property {object} [session] cookies of a window that has signed in
 */

/**
 * A browser window of its own, with nobody signed in. `t`: the test that it belongs to.
 * @param {import('node:test').TestContext} t
 * @param {Eyes} eyes
 */
export async function look(t, eyes = {}) {
  const { width = 1440, zh = false, locale = zh ? 'zh-CN' : 'en-US', timezoneId, dark = false, script = true, expects = /(?!)/, also = [], trusting = false, session } = eyes;
  browser ??= await chromium.launch({
    executablePath: found(),
    timeout: PATIENCE * 1000,
    // The browser's own errands would be refused, or would look for hosts that no test needs.
    args: ['--disable-quic', '--no-first-run', '--disable-background-networking', '--disable-component-update', '--disable-sync'],
  });
  const context = await browser.newContext({
    viewport: { width, height: 900 }, colorScheme: dark ? 'dark' : 'light', locale, timezoneId, javaScriptEnabled: script, ignoreHTTPSErrors: trusting, storageState: session,
  });
  context.setDefaultTimeout(PATIENCE * 1000);
  const page = await context.newPage();
  const faults = [];
  let own;
  page.on('console', (line) => { if (['error', 'warning'].includes(line.type()) && !expects.test(line.text())) faults.push(`console: ${line.text()}`); });
  page.on('pageerror', (error) => faults.push(`script: ${error.message}`));
  page.on('request', (request) => {
    const { protocol, host } = new URL(request.url());
    own ??= host;
    if (!['data:', 'blob:'].includes(protocol) && host !== own && !also.includes(host)) faults.push(`asks ${host}: ${request.url()}`);
  });
  t.after(async () => {
    await context.close();
    assert.deepEqual(faults, [], 'what the browser complains about');
  });
  return page;
}

/**
 * A window in which somebody has signed in, unless the eyes have a session, and sees `path` of the manager.
 * @param {Eyes} eyes
 */
export async function visit(t, node, path, eyes = {}) {
  const { as = 'ann' } = eyes;
  const page = await look(t, eyes);
  await page.goto(`http://${node.manager}${path}`);
  if (!eyes.session) {
    await page.fill('[name="name"]', as);
    await page.fill('[name="password"]', PASSWORDS[as]);
    await page.click('form[action="/web/login"] button');
  }
  await page.waitForSelector('#main');
  await page.waitForLoadState();
  return page;
}

/** Waits until this is seen on a page that does not change by itself. What had not answered within two seconds is there when it is loaded again. */
export function shows(page, what) {
  return until(async () => {
    if (!await what.first().isVisible()) await page.reload();
    return what.first().isVisible();
  }, String(what));
}

/** Waits until there are so many. */
export const counts = (what, number) => until(async () => await what.count() === number, `${number} of ${what}`);

/** Text that people read is text, whatever it looks like: names for tests. */
export const HOSTILE = [
  '<script>document.title="taken"</script>', `"'><img src=x onerror=alert(1)>`, 'مرحبا بالعالم', '👩‍👩‍👧‍👦 群组 𝕏', `${'long'.repeat(50)}`, 'a/b?c=d&e#f %2F+',
];

/** Fails where a page cannot be read, or not by everybody: sideways scroll, weak contrast, controls without names. */
export async function readable(page, what = page.url()) {
  const sideways = await page.evaluate(() => document.documentElement.scrollWidth - document.documentElement.clientWidth);
  assert.ok(sideways <= 0, `${what}: ${sideways} pixels beyond the edge at ${page.viewportSize().width}`);
  // Not as a `<script>`: the policy of the pages forbids it.
  await page.evaluate(axe);
  const { violations } = await page.evaluate(() => globalThis.axe.run(document, { resultTypes: ['violations'], runOnly: ['wcag2a', 'wcag2aa'] }));
  const told = violations.flatMap(({ id, nodes }) => nodes.slice(0, 3).map((node) => `${id}: ${node.html.slice(0, 160)} ${node.failureSummary ?? ''}`));
  assert.deepEqual(told, [], what);
}

/**
 * The page at `path` on a phone, a tablet and a large screen, light and dark, in both languages, with and without scripts.
 * @param {Eyes} how
 */
export async function readableEverywhere(t, node, path, how = {}) {
  const looks = [
    { width: 390, dark: false, zh: false }, { width: 390, dark: true, zh: true }, { width: 1024, dark: false, zh: true }, { width: 1600, dark: true, zh: false },
  ];
  let session;
  for (const { width, dark, zh } of looks) {
    const page = await visit(t, node, path, { width, dark, zh, session, ...how });
    await readable(page, `${path} at ${width}${dark ? ', dark' : ''}${zh ? ', Chinese' : ''}`);
    session ??= await page.context().storageState();
    await page.context().close();
  }
  const page = await visit(t, node, path, { script: false, session, ...how });
  assert.ok(await page.locator('#main h1').isVisible(), `${path} without scripts`);
}

/** Everything that can be clicked can be reached with the key Tab, or with arrows from what is. */
export async function reachableByKeys(page) {
  const total = await page.evaluate(() => {
    const all = /** @type {HTMLElement[]} */ ([...document.querySelectorAll('a[href], button, input:not([type="hidden"]), select, textarea, summary')]);
    const seen = all.filter((one) => one.checkVisibility({ visibilityProperty: true }) && !one.matches(':disabled, [data-arrows] [tabindex="-1"]'));
    seen.forEach((one, i) => { one.dataset.key = String(i); });
    return seen.length;
  });
  const reached = new Set();
  const missing = () => page.evaluate((keys) => [...document.querySelectorAll('[data-key]')]
    .filter((one) => !keys.includes(one.getAttribute('data-key'))).map((one) => one.outerHTML.slice(0, 160)), [...reached]);
  // Parts that are refreshed meanwhile may get more of them.
  for (let i = 0; i < total || i < total * 2 + 20 && (await missing()).length > 0; i += 1) {
    await page.keyboard.press('Tab');
    reached.add(await page.evaluate(() => document.activeElement?.getAttribute('data-key')));
  }
  assert.deepEqual(await missing(), [], 'not reachable by keys');
}
