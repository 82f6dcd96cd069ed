/**
 * What each page of the manager costs on a node with many users and channels, and on one with few: `cargo xtask bench pages`.
 *
 * Prints a line of JSON for each page. Times are medians, in ms: `server` of the whole page, `live` of the parts that are shown anew every 2 s,
 * `shown` until a browser has it. `WK_PAGES_MANY` is the number of users, and of channels, of the large node.
 */
import { readFileSync, readdirSync } from 'node:fs';
import { connect } from 'node:net';
import { performance } from 'node:perf_hooks';
import { setTimeout as sleep } from 'node:timers/promises';
import { Node, closeBrowser, visit } from './browser.mjs';

const LARGE_COUNT = Number(process.env.WK_PAGES_MANY ?? 100_000);
const SMALL_COUNT = 100;
/** Times that each is asked for; before that once, which does not count. */
const REPEATS = 5;
/** How long a page stays open whose CPU is measured. Unit: s. */
const CPU_SAMPLE_S = 30;

const uid = (n) => `user${String(n).padStart(6, '0')}`;

/** Does `work` with the numbers below `count`, so many at a time. */
async function runConcurrently(count, work, concurrency = 16) {
  let next = 0;
  await Promise.all(Array.from({ length: concurrency }, async () => { while (next < count) await work(next++); }));
}

/** Users with tokens, half as many groups, as many pairs, bans, mutes and deny lists, some large groups, clients who stay connected. */
async function seed(node, size) {
  const fraction = (divisor, max = Infinity) => Math.max(1, Math.min(max, Math.floor(size / divisor)));
  await runConcurrently(size, (n) => node.call('/user/token', { uid: uid(n), device_flag: 1, token: 't', device_level: 1 }));
  const users = (count) => Array.from({ length: count }, (_, n) => uid(n));
  for (const group of ['large1', 'large2']) await node.call('/channel', { channel_id: group, channel_type: 2, subscribers: users(fraction(2)) });
  await runConcurrently(fraction(2), async (n) => {
    const group = { channel_id: `group${n}`, channel_type: 2 };
    await node.call('/channel', { ...group, subscribers: [uid(n), uid(n + 1)] });
    if (n % 20 === 0) await node.call('/channel/blacklist_add', { ...group, uids: users(20) });
    await node.sendText(uid(n), group.channel_id, 2, 'hello');
  });
  const payload = Buffer.from('{"type":1,"content":"hello"}').toString('base64');
  for (let first = 0; first < fraction(2); first += 1000) {
    await node.call('/message/sendbatch', { from_uid: 'ann', subscribers: users(fraction(2)).slice(first, first + 1000), payload });
  }
  for (let n = 0; n < 50; n += 1) await node.sendText(uid(n), 'large1', 2, `message ${n}`);
  await runConcurrently(fraction(20), async (n) => {
    await node.call('/user/ban', { uid: uid(n * 10 + 5), seconds: 86_400, reason: 'spam' });
    await node.call('/user/mute', { uid: uid(n * 10 + 6), reason: 'too loud' });
  });
  const [host, port] = node.tcp.split(':');
  return Promise.all(Array.from({ length: fraction(50, 1000) }, async (_, n) => {
    const socket = connect(Number(port), host);
    socket.on('error', () => {});
    const params = { uid: uid(n * 10), token: 't', deviceId: 'd', deviceFlag: 1, clientTimestamp: Date.now() };
    socket.write(JSON.stringify({ jsonrpc: '2.0', method: 'connect', id: '1', params }));
    await new Promise((resolve) => socket.once('data', resolve));
    return socket;
  }));
}

const PAGES = {
  overview: '/web/', processes: '/web/processes', cluster: '/web/cluster', logs: '/web/cluster?logs=1', extensions: '/web/extensions',
  settings: '/web/settings', operators: '/web/operators', ledger: '/web/ledger', 'ledger, search': '/web/ledger?q=user000105',
  online: '/web/users', 'all users': '/web/users?all=1', 'users by beginning': '/web/users?q=user0000', connections: '/web/users?view=connections',
  'refused logins': '/web/users?view=refused', bans: '/web/users?view=barred', user: `/web/users/${uid(10)}`, 'user with most conversations': '/web/users/ann',
  channels: '/web/channels', 'channels of a type': '/web/channels?type=2', 'channels by beginning': '/web/channels?q=group1',
  channel: '/web/channels/2/group7', 'large group': '/web/channels/2/large1', 'deny list': '/web/channels/2/group0?list=denied',
  'refused messages': '/web/messages', 'messages of a user': `/web/messages?from=${uid(1)}`, 'search field': '/web/find?q=er00001', 'search, one name': `/web/find?q=${uid(9)}`,
};

const median = (values) => values.sort((a, b) => a - b)[Math.floor(values.length / 2)];

async function medianMs(work) {
  await work();
  const durations = [];
  for (let n = 0; n < REPEATS; n += 1) {
    const startedAt = performance.now();
    await work();
    durations.push(performance.now() - startedAt);
  }
  return Math.round(median(durations) * 10) / 10;
}

/** CPU time of a process and all below it. Unit: ms. */
function cpuMs(pid) {
  const read = (path) => { try { return readFileSync(path, 'utf8'); } catch { return ''; } };
  const tasks = (() => { try { return readdirSync(`/proc/${pid}/task`); } catch { return []; } })();
  const taskTimes = tasks.map((task) => Number(read(`/proc/${pid}/task/${task}/schedstat`).split(' ')[0]) / 1e6);
  const children = tasks.flatMap((task) => read(`/proc/${pid}/task/${task}/children`).split(' ').filter(Boolean));
  return [...taskTimes, ...children.map(cpuMs)].reduce((sum, ms) => sum + ms, 0);
}

/** CPU of the node in thousandths of a core while `page` is open, or nothing is. */
async function measureIdleCpu(node) {
  const before = cpuMs(node.process.pid);
  await sleep(CPU_SAMPLE_S * 1000);
  return (cpuMs(node.process.pid) - before) / CPU_SAMPLE_S;
}

async function measure(size) {
  const node = await Node.start('trace:\n  messages: true');
  const cleanups = [];
  const t = /** @type {any} */ ({ after: (cleanup) => cleanups.push(cleanup) });
  const results = {};
  try {
    const startedAt = performance.now();
    const clients = await seed(node, size);
    console.error(`${size} users and channels after ${Math.round((performance.now() - startedAt) / 1000)} s`);
    const page = await visit(t, node, '/web/operators');
    const cookie = (await page.context().cookies()).map(({ name, value }) => `${name}=${value}`).join('; ');
    const get = async (path) => {
      const response = await fetch(`http://${node.manager}${path}`, { headers: { cookie } });
      return { status: response.status, text: await response.text() };
    };
    for (const [name, path] of Object.entries(PAGES)) {
      const { status, text } = await get(path);
      const parts = [...text.matchAll(/data-live="([^"]+)"/g)].map((match) => match[1]).join();
      const line = { status, server: await medianMs(() => get(path)) };
      if (parts) line.live = await medianMs(() => get(`${path}${path.includes('?') ? '&' : '?'}parts=${parts}`));
      line.shown = await medianMs(() => page.goto(`http://${node.manager}${path}`));
      results[name] = line;
    }
    await page.goto('about:blank');
    const baseline = await measureIdleCpu(node);
    for (const name of ['overview', 'processes', 'online', 'large group']) {
      await page.goto(`http://${node.manager}${PAGES[name]}`);
      await sleep(3000);
      results[name].cpu = Math.round((await measureIdleCpu(node) - baseline) * 10) / 10;
    }
    clients.forEach((socket) => socket.destroy());
  } finally {
    for (const cleanup of cleanups) await cleanup();
    await node.stop();
  }
  return results;
}

const small = await measure(SMALL_COUNT);
const large = await measure(LARGE_COUNT);
for (const page of Object.keys(PAGES)) console.log(JSON.stringify({ page, [SMALL_COUNT]: small[page], [LARGE_COUNT]: large[page] }));
await closeBrowser();
