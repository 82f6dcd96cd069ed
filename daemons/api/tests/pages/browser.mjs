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
import { connect, createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { delimiter, join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

const sdkRequire = createRequire(join(process.env.WK_SDK_DIR, 'package.json'));
const { chromium } = sdkRequire('playwright-core');
const axeSource = readFileSync(sdkRequire.resolve('axe-core/axe.min.js'), 'utf8');

/** Operators of every node here: `ann` may do everything, `guest` looks, `clerk` looks and reads no messages. */
export const PASSWORDS = { ann: 'pwd', guest: 'guest', clerk: 'clerk' };
const RIGHTS = { ann: '*', guest: '[*:r]', clerk: '[*:r,texts:none]' };

/** Listens on a port. Resolves to the server, or to nothing if the port is taken. */
const listen = (port) => new Promise((resolve) => {
  const server = createServer().once('error', () => resolve(undefined)).listen(port, '127.0.0.1', () => resolve(server));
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
    await new Promise((resolve) => probe.close(resolve));
    ports.push(port);
  }
  return ports;
}

/** Timeout of every wait. A busy machine may need that long. */
const TIMEOUT_S = 90;

/** Waits until `check` gives something; its last error is told when it never does. */
export async function until(check, description = 'it', seconds = TIMEOUT_S) {
  const deadline = Date.now() + seconds * 1000;
  for (let last; ; await sleep(50)) {
    try {
      const result = await check();
      if (result) return result;
      last = result;
    } catch (error) {
      last = error;
    }
    if (Date.now() > deadline) throw new Error(`${description}: not within ${seconds} s`, { cause: last });
  }
}

/** A running node. Its addresses are `host:port`. */
export class Node {
  id = 7;
  cluster = '';
  api = '';
  manager = '';
  tcp = '';
  ws = '';
  demo = '';
  clients = '';
  folder = '';
  /** `managerToken`, if the settings have one. */
  token = '';
  /** @type {import('node:child_process').ChildProcess} */
  process;

  /** Starts one; `settings`: further lines of its configuration, `environment`: further variables. */
  static async start(settings = '', environment = {}, id = 7) {
    const node = new Node();
    const [api, manager, tcp, ws, demo, clients, cluster] = (await freePorts(7)).map((port) => `127.0.0.1:${port}`);
    Object.assign(node, { id, cluster, api, manager, tcp, ws, demo, clients, folder: mkdtempSync(join(tmpdir(), 'wkp')) });
    const users = Object.entries(PASSWORDS).map(([name, password]) => `${name}:${password}:${RIGHTS[name]}`);
    const config = join(node.folder, 'wukongim.yaml');
    const lines = [
      `rootDir: ${node.folder}`, `addr: tcp://${tcp}`, `wsAddr: ws://${ws}`, `httpAddr: ${api}`,
      `supervisor: {runtimeDir: ${node.folder}/r}`,
      `external: {ip: 127.0.0.1, tcpAddr: "${tcp}", wsAddr: "ws://${ws}"}`,
    ];
    const sections = {
      cluster: `nodeId: ${id}\n  addr: "tcp://${cluster}"`, manager: `addr: "${manager}"`, demo: `addr: "${demo}"`, auth: `users: ${JSON.stringify(users)}`,
    };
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
    const request = body === undefined ? {} : { method: 'POST', body: JSON.stringify(body) };
    const response = await fetch(`http://${this.api}${path}`, { ...request, headers: this.token ? { token: this.token } : {} });
    const text = await response.text();
    assert.ok(response.ok, `${path}: ${response.status} ${text}`);
    return JSON.parse(text);
  }

  /** Sends a text message. */
  sendText(from_uid, channel_id, channel_type, text) {
    const payload = Buffer.from(JSON.stringify({ type: 1, content: text })).toString('base64');
    return this.call('/message/send', { header: { red_dot: 1 }, from_uid, channel_id, channel_type, payload });
  }

  /** Gives a user a token of level slave, and returns it. */
  async issueToken(uid, deviceFlag = 1) {
    const token = `token of ${uid}`;
    await this.call('/user/token', { uid, token, device_flag: deviceFlag, device_level: 0 });
    return token;
  }

  /** Logs a client in, by default with a new token. Returns its socket, all responses so far, and whether it is still connected. */
  async connectClient(uid, token = '', deviceFlag = 1, deviceId = `d${deviceFlag}`) {
    token ||= await this.issueToken(uid, deviceFlag);
    const [host, port] = this.tcp.split(':');
    const client = { socket: connect(Number(port), host).unref(), response: '', open: true };
    client.socket.on('data', (data) => { client.response += data; });
    for (const event of ['close', 'error']) client.socket.on(event, () => { client.open = false; });
    const params = { uid, token, deviceId, deviceFlag, clientTimestamp: Date.now() };
    client.socket.write(JSON.stringify({ jsonrpc: '2.0', method: 'connect', id: '1', params }));
    await until(() => client.response, `${uid} has an answer`);
    return client;
  }

  /** Runs `wkctl` on this node; answers with what it printed. */
  async wkctl(...args) {
    const { code, out, err } = await this.#runWkctl(args);
    assert.equal(code, 0, `wkctl ${args.join(' ')}: ${err}`);
    return out;
  }

  /**
   * Returns the JSON of `wkctl status`, also of a node that is not healthy.
   * @returns {Promise<{ supervisor_pid: number, instances: { name: string, pid: number }[] }>}
   */
  async status() {
    return JSON.parse((await this.#runWkctl(['status', '-o', 'json'])).out);
  }

  async #runWkctl(args) {
    const child = spawn(join(process.env.WK_BIN_DIR, 'wkctl'), ['--runtime', join(this.folder, 'r', String(this.id)), ...args], { stdio: ['ignore', 'pipe', 'pipe'] });
    let [out, err] = ['', ''];
    child.stdout.on('data', (data) => { out += data; });
    child.stderr.on('data', (data) => { err += data; });
    const code = await new Promise((resolve) => child.on('close', resolve));
    return { code, out, err };
  }

  async stop() {
    this.process.kill('SIGTERM');
    await until(() => this.process.exitCode !== null || this.process.signalCode, 'the node ends');
    rmSync(this.folder, { recursive: true, force: true, maxRetries: 5 });
  }
}

function findChromium() {
  // The headless shell has the same engine, and needs half the CPU time.
  const names = ['chromium-headless-shell', 'chromium', 'chromium-browser', 'google-chrome', 'google-chrome-stable'];
  const candidates = names.flatMap((name) => (process.env.PATH ?? '').split(delimiter).map((folder) => join(folder, name)));
  const isExecutable = (path) => { try { accessSync(path, constants.X_OK); return true; } catch { return false; } };
  const path = process.env.WK_CHROMIUM ?? candidates.find(isExecutable);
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
 * Options of a browser window.
 * @typedef {object} PageOptions
 * @property {number} [width]
 * @property {boolean} [zh]
 * @property {boolean} [dark]
 * @property {string} [locale] of the browser, unless `zh` says it
 * @property {string} [timezoneId]
 * @property {boolean} [script]
 * @property {RegExp} [expectedErrors] messages in the console that are no fault
 * @property {string[]} [allowedHosts] further servers that the page may ask, as `host:port`
 * @property {string} [as] operator
 * @property {boolean} [ignoreTlsErrors] accepts any certificate
 * @property {object} [session] cookies of a window that has signed in
 */

/**
 * A browser window of its own, with nobody signed in. `t`: the test that it belongs to.
 * @param {import('node:test').TestContext} t
 * @param {PageOptions} options
 */
export async function openPage(t, options = {}) {
  const { width = 1440, zh = false, locale = zh ? 'zh-CN' : 'en-US', timezoneId, dark = false, script = true, expectedErrors = /(?!)/, allowedHosts = [], ignoreTlsErrors = false, session } = options;
  browser ??= await chromium.launch({
    executablePath: findChromium(),
    timeout: TIMEOUT_S * 1000,
    // The browser's own errands would be refused, or would look for hosts that no test needs.
    args: ['--disable-quic', '--no-first-run', '--disable-background-networking', '--disable-component-update', '--disable-sync'],
  });
  const context = await browser.newContext({
    viewport: { width, height: 900 }, colorScheme: dark ? 'dark' : 'light', locale, timezoneId, javaScriptEnabled: script, ignoreHTTPSErrors: ignoreTlsErrors, storageState: session,
  });
  context.setDefaultTimeout(TIMEOUT_S * 1000);
  const page = await context.newPage();
  const errors = [];
  let ownHost;
  page.on('console', (line) => { if (['error', 'warning'].includes(line.type()) && !expectedErrors.test(line.text())) errors.push(`console: ${line.text()}`); });
  page.on('pageerror', (error) => errors.push(`script: ${error.message}`));
  page.on('request', (request) => {
    const { protocol, host } = new URL(request.url());
    ownHost ??= host;
    if (!['data:', 'blob:'].includes(protocol) && host !== ownHost && !allowedHosts.includes(host)) errors.push(`asks ${host}: ${request.url()}`);
  });
  t.after(async () => {
    await context.close();
    assert.deepEqual(errors, [], 'what the browser complains about');
  });
  return page;
}

/**
 * A window in which somebody has signed in, unless the options have a session, and sees `path` of the manager.
 * @param {PageOptions} options
 */
export async function visit(t, node, path, options = {}) {
  const { as = 'ann' } = options;
  const page = await openPage(t, options);
  await page.goto(`http://${node.manager}${path}`);
  if (!options.session) {
    await page.fill('[name="name"]', as);
    await page.fill('[name="password"]', PASSWORDS[as]);
    await page.click('form[action="/web/login"] button');
  }
  await page.waitForSelector('#main');
  await page.waitForLoadState();
  return page;
}

/** Waits until this is seen on a page that does not change by itself. What had not answered within two seconds is there when it is loaded again. */
export function reloadUntilVisible(page, locator) {
  return until(async () => {
    if (!await locator.first().isVisible()) await page.reload();
    return locator.first().isVisible();
  }, String(locator));
}

/**
 * Saves a picture of the page as `NAME.png` in the folder that `WK_SCREENSHOTS` names. Without the variable it does nothing.
 * @param {string} name
 * @param {{ width: number, height: number }} [size] of the window; without it, the picture shows the whole page
 */
export async function saveScreenshot(page, name, size) {
  if (!process.env.WK_SCREENSHOTS) return;
  if (size) await page.setViewportSize(size);
  await page.screenshot({ path: join(process.env.WK_SCREENSHOTS, `${name}.png`), fullPage: !size, animations: 'disabled' });
}

/** Waits until there are so many. */
export const waitForCount = (locator, count) => until(async () => await locator.count() === count, `${count} of ${locator}`);

/** Text that people read is text, whatever it looks like: names for tests. */
export const HOSTILE_NAMES = [
  '<script>document.title="taken"</script>', `"'><img src=x onerror=alert(1)>`, 'مرحبا بالعالم', '👩‍👩‍👧‍👦 群组 𝕏', `${'long'.repeat(50)}`, 'a/b?c=d&e#f %2F+',
];

/** Fails where a page cannot be read, or not by everybody: sideways scroll, weak contrast, controls without names. */
export async function checkAccessibility(page, description = page.url()) {
  const overflow = await page.evaluate(() => document.documentElement.scrollWidth - document.documentElement.clientWidth);
  assert.ok(overflow <= 0, `${description}: ${overflow} pixels beyond the edge at ${page.viewportSize().width}`);
  // Not as a `<script>`: the policy of the pages forbids it.
  await page.evaluate(axeSource);
  const { violations } = await page.evaluate(() => globalThis.axe.run(document, { resultTypes: ['violations'], runOnly: ['wcag2a', 'wcag2aa'] }));
  const failures = violations.flatMap(({ id, nodes }) => nodes.slice(0, 3).map((node) => `${id}: ${node.html.slice(0, 160)} ${node.failureSummary ?? ''}`));
  assert.deepEqual(failures, [], description);
}

/**
 * The page at `path` on a phone, a tablet and a large screen, light and dark, in both languages, with and without scripts.
 * @param {PageOptions} options
 */
export async function checkAllLayouts(t, node, path, options = {}) {
  const layouts = [
    { width: 390, dark: false, zh: false }, { width: 390, dark: true, zh: true }, { width: 1024, dark: false, zh: true }, { width: 1600, dark: true, zh: false },
  ];
  let session;
  for (const { width, dark, zh } of layouts) {
    const page = await visit(t, node, path, { width, dark, zh, session, ...options });
    await checkAccessibility(page, `${path} at ${width}${dark ? ', dark' : ''}${zh ? ', Chinese' : ''}`);
    session ??= await page.context().storageState();
    await page.context().close();
  }
  const page = await visit(t, node, path, { script: false, session, ...options });
  assert.ok(await page.locator('#main h1').isVisible(), `${path} without scripts`);
}

/** Everything that can be clicked can be reached with the key Tab, or with arrows from what is. */
export async function checkKeyboardAccess(page) {
  const total = await page.evaluate(() => {
    const controls = /** @type {HTMLElement[]} */ ([...document.querySelectorAll('a[href], button, input:not([type="hidden"]), select, textarea, summary')]);
    const visible = controls.filter((element) => element.checkVisibility({ visibilityProperty: true }) && !element.matches(':disabled, [data-arrows] [tabindex="-1"]'));
    visible.forEach((element, i) => { element.dataset.key = String(i); });
    return visible.length;
  });
  const reached = new Set();
  const missing = () => page.evaluate((keys) => [...document.querySelectorAll('[data-key]')]
    .filter((element) => !keys.includes(element.getAttribute('data-key'))).map((element) => element.outerHTML.slice(0, 160)), [...reached]);
  // Parts that are refreshed meanwhile may get more of them.
  for (let i = 0; i < total || i < total * 2 + 20 && (await missing()).length > 0; i += 1) {
    await page.keyboard.press('Tab');
    reached.add(await page.evaluate(() => document.activeElement?.getAttribute('data-key')));
  }
  assert.deepEqual(await missing(), [], 'not reachable by keys');
}
