// Pages and monitoring routes of three nodes. The third node first has a crashing worker, and is then unreachable.
// At last, the second node is left without a quorum.
// The tests share the cluster, and run in order. With `WK_SCREENSHOTS=FOLDER`, the checked pages are saved there.
import assert from 'node:assert/strict';
import { join } from 'node:path';
import { after, before, test } from 'node:test';
import { Node, checkAccessibility, closeBrowser, openPage, PASSWORDS, reloadUntilVisible, until, visit, saveScreenshot, waitForCount } from './browser.mjs';

/** @typedef {Awaited<ReturnType<Node['connectClient']>>} Client */
/** @typedef {{ id: number, is_leader: number, online: number, slot_leader_count: number, cluster_addr: string, api_server_addr: string }} Member */

/** @type {Node[]} */
const nodes = [];
/** @type {Client[]} */
const clients = [];
/**
 * Stopped processes, which have to continue before their node can end.
 * @type {number[]}
 */
const frozen = [];
/** @type {NodeJS.Timeout | undefined} */
let pingTimer;

/** @type {(client: Client, method: string, params?: object) => void} */
const request = (client, method, params) => client.socket.write(JSON.stringify({ jsonrpc: '2.0', id: method, method, params }));
/** @type {(page: Awaited<ReturnType<typeof visit>>, id: number, column: string) => ReturnType<typeof page.locator>} */
const cell = (page, id, column) => page.locator(`#node-${id} [data-label="${column}"]`);
/** @type {(node: Node) => Promise<Member[]>} */
const members = async (node) => (await node.call('/cluster/nodes')).data;
/** @type {(node: Node, name: string) => Promise<number>} */
const pidOf = async (node, name) => (await node.status()).instances.find((instance) => instance.name === name)?.pid ?? 0;
/** @type {(pid: number) => void} */
const freeze = (pid) => { process.kill(pid, 'SIGSTOP'); frozen.push(pid); };
const thawAll = () => frozen.splice(0).forEach((pid) => process.kill(pid, 'SIGCONT'));
/** @type {(node: Node) => Promise<{ seq: number | null, kind: string, node: number | null }[]>} */
const eventsOf = async (node) => JSON.parse(await node.wkctl('nodes', 'events', '-o', 'json')).events;

before(async () => {
  for (const id of [1, 2, 3]) {
    const seed = id === 1 ? '' : `\n  seed: 1@${nodes[0].cluster}`;
    const cluster = `cluster:\n  token: 7d1e4b9a02c85f36e1a7b4d90c2f6e58\n  zone: rack-${id}${seed}`;
    nodes.push(await Node.start(`trace: {messages: true}\n${cluster}`, {}, id));
  }
  const isBalanced = async () => (await members(nodes[0])).map((node) => node.slot_leader_count).sort().join() === '320,320,384';
  await until(isBalanced, 'the shards are spread', 180);
  // Node 1 gets 2 clients, node 2 gets 4, and node 3 gets 6.
  for (const node of nodes) {
    for (let n = 0; n < node.id * 2; n += 1) clients.push(await node.connectClient(`u${node.id}-${n}`));
  }
  pingTimer = setInterval(() => clients.filter(({ open }) => open).forEach((client) => request(client, 'ping')), 20_000);
});

after(async () => {
  clearInterval(pingTimer);
  thawAll();
  clients.forEach((client) => client.socket.destroy());
  await closeBrowser();
  await Promise.all(nodes.map((node) => node.stop()));
});

/**
 * Checks pages in both languages, on a laptop and a phone. No table may be cut off.
 * @param {import('node:test').TestContext} t
 * @param {string} state of the cluster, for the names of screenshots
 * @param {Record<string, string>} paths by the name of their page
 */
async function checkLayouts(t, state, paths) {
  for (const width of [1280, 390]) {
    for (const zh of [false, true]) {
      const page = await visit(t, nodes[1], '/web/cluster', { width, zh });
      for (const [name, path] of Object.entries(paths)) {
        await page.goto(`http://${nodes[1].manager}${path}`);
        const label = `${state}-${name}-${width}-${zh ? 'zh' : 'en'}`;
        await saveScreenshot(page, label);
        await checkAccessibility(page, label);
        const cutOff = await page.locator('.scroll:visible').evaluateAll((/** @type {Element[]} */ tables) => tables.filter((table) => table.scrollWidth > table.clientWidth).length);
        assert.equal(cutOff, 0, label);
        if (zh) assert.doesNotMatch(await page.locator('h1').innerText(), /[a-z]{2,} [a-z]{2,}/, `English in ${label}`);
      }
      await page.context().close();
    }
  }
}

test('the monitoring routes cover all nodes, or the one that is named', async () => {
  for (const node of nodes) {
    await until(async () => {
      const all = await node.call('/varz');
      assert.deepEqual([all.connections, all.user_handler_count, all.user_handler_conn_count, all.missing_nodes], [12, 12, 12, undefined]);
      const one = await nodes[1].call(`/varz?node_id=${node.id}&show=conn`);
      assert.deepEqual([one.server_id, one.tcp_addr, one.connections, one.conns.length], [String(node.id), node.tcp, node.id * 2, node.id * 2]);
      return true;
    }, '/varz');
    const { connections } = await nodes[1].call(`/connz?node_id=${node.id}`);
    assert.deepEqual(connections.map((/** @type {{ node_id: number }} */ conn) => conn.node_id), Array(node.id * 2).fill(node.id));
    await nodes[1].call(`/cluster/users?node_id=${node.id}`);
  }
  assert.deepEqual((await members(nodes[2])).map((node) => [node.id, node.is_leader, node.online, node.cluster_addr, node.api_server_addr]),
    nodes.map((node) => [node.id, Number(node.id === 1), 1, node.cluster, `http://${node.api}`]));
  await assert.rejects(nodes[0].call('/varz?node_id=4'), /400.*node not found/);
});

test('the pages show all nodes, and a backup that a follower has made', async (t) => {
  const page = await visit(t, nodes[1], '/web/cluster');
  for (const { id, cluster } of nodes) {
    await cell(page, id, 'Clients').getByText(String(id * 2), { exact: true }).waitFor();
    const columns = [cluster, `rack-${id}`, '\\d\\.\\d+\\.\\d', id === 1 ? 'serving' : 'active', '[56] / 16', 'B free', 'none'];
    await page.locator(`#node-${id}`, { hasText: new RegExp(columns.join('.*'), 's') }).waitFor();
  }
  await nodes[2].wkctl('backup', join(nodes[2].folder, 'backup.tar'));
  await reloadUntilVisible(page, page.getByText('The last backup was made'));
  await page.goto(`http://${nodes[1].manager}/web/processes`);
  await page.getByRole('heading', { name: '21 of 21 processes are ready' }).waitFor();
  await page.locator('#node-3 tr', { hasText: /worker.user@0.*ready.*MB/s }).waitFor();
  await page.getByRole('link', { name: 'Restart…' }).click();
  await page.getByRole('dialog', { name: /^Restart .*, node 1$/ }).waitFor();
});

test('a trace has the steps of all nodes', async (t) => {
  const [page, sender] = [await visit(t, nodes[1], '/web/cluster'), clients[clients.length - 1]];
  await nodes[0].call('/channel', { channel_id: 'team', channel_type: 2, subscribers: nodes.flatMap(({ id }) => Array.from({ length: id * 2 }, (_, n) => `u${id}-${n}`)) });
  request(sender, 'send', { channelId: 'team', channelType: 2, clientMsgNo: 'traced', payload: 'e30=' });
  const [, id] = await until(() => /"messageId":"(\d+)"/.exec(sender.response), 'the SENDACK');
  await page.goto(`http://${nodes[1].manager}/web/messages/${id}`);
  await reloadUntilVisible(page, page.getByRole('heading', { name: /^Stored after/ }));
  await page.locator('.way', { hasText: 'gateway@0, node 3 accepted from u3-5' }).waitFor();
  await until(async () => {
    /** @type {string[]} */
    const steps = await page.locator('.way > :first-child').allTextContents();
    const sent = steps.flatMap((step) => /sent; connections: (\d+)/.exec(step)?.[1] ?? []);
    return sent.length > 1 && sent.reduce((sum, count) => sum + Number(count), 0) === 11;
  }, 'the deliveries of several nodes');
  await checkLayouts(t, 'healthy', { trace: `/web/messages/${id}` });
});

test('the charts have a scale, and count the messages that another node refuses', async (t) => {
  const sender = clients[clients.length - 1];
  const page = await visit(t, nodes[1], '/web/');
  const tile = page.locator('.minis > div', { hasText: 'Refused messages' });
  await nodes[0].call('/channel', { channel_id: 'closed', channel_type: 2, subscribers: ['u1-0'] });
  request(sender, 'send', { channelId: 'closed', channelType: 2, clientMsgNo: 'refused', payload: 'e30=' });
  await tile.locator('.figure').getByText('1', { exact: true }).waitFor();
  assert.match((await tile.locator('svg text').allTextContents()).join('|'), /^1\|0\|.+ ago\|now$/);
});

test('a crashing worker of another node is shown with its cause', async (t) => {
  let isDone = false;
  const killer = until(async () => {
    const pid = await pidOf(nodes[2], 'worker.push@0');
    if (pid) process.kill(pid, 'SIGKILL');
    await new Promise((resolve) => { setTimeout(resolve, 300); });
    return isDone;
  }, 'the end of the test', 600);
  t.after(() => { isDone = true; return killer; });
  const page = await visit(t, nodes[1], '/web/cluster');
  await cell(page, 3, 'Problems').getByText(/worker.push@0 keeps crashing/).waitFor();
  await page.goto(`http://${nodes[1].manager}/web/processes`);
  await page.getByRole('heading', { name: /worker.push@0.*node 3/i }).waitFor();
  await page.locator('#node-3 tr', { hasText: 'worker.push@0' }).locator('.state.bad').waitFor();
  await page.getByRole('link', { name: 'See why' }).click();
  await page.locator('aside', { hasText: /Node 3.*signal 9.*wkctl logs worker.push@0/s }).waitFor();
  assert.equal(await page.locator('aside form').count(), 0, 'a button would act on the serving node');
  await page.goto(`http://${nodes[1].manager}/web/`);
  await page.getByRole('listitem').filter({ hasText: '3/worker.push@0' }).first().waitFor();
  await checkLayouts(t, 'crashing', { overview: '/web/', cluster: '/web/cluster', processes: '/web/processes', process: '/web/processes/worker.push@0?node=3' });
});

test('a node that does not answer is named, and the others are still shown', async (t) => {
  const { supervisor_pid: supervisor } = await nodes[2].status();
  const [api, cluster] = [await pidOf(nodes[2], 'api@0'), await pidOf(nodes[2], 'cluster@0')];
  assert.ok(supervisor && api && cluster);
  const checkVarz = () => until(async () => {
    const { connections, missing_nodes: missing } = await nodes[1].call('/varz');
    assert.deepEqual([connections, missing], [6, [3]]);
    return true;
  }, '/varz');
  [supervisor, api].forEach(freeze);
  await checkVarz();
  freeze(cluster);
  const page = await visit(t, nodes[1], '/web/cluster');
  await cell(page, 3, 'Role').getByText('unreachable').waitFor();
  await page.setViewportSize({ width: 1200, height: 900 });
  assert.equal(await page.locator('.scroll:has(.nodes)').evaluate((/** @type {Element} */ table) => table.scrollWidth - table.clientWidth), 0);
  await checkVarz();
  const { total, missing_nodes: missing } = await nodes[1].call('/connz');
  assert.deepEqual([total, missing], [6, [3]]);
  await assert.rejects(nodes[0].call('/varz?node_id=3'), /503.*did not answer/);
  assert.deepEqual((await members(nodes[1])).map((node) => node.online), [1, 1, 0]);
  for (const path of ['/web/', '/web/users?view=connections', '/web/messages', '/web/processes']) {
    await page.goto(`http://${nodes[1].manager}${path}`);
    await reloadUntilVisible(page, page.getByText('Node 3 did not answer'));
  }
  await waitForCount(page.locator('#node-3 tr'), 0);
  await page.goto(`http://${nodes[1].manager}/web/`);
  await page.locator('.head .severity.bad', { hasText: 'critical' }).waitFor();
  await page.locator('.lane-names > div', { hasText: /Node 3\s*lost/ }).waitFor();
  await page.locator('.lanes .bar.bad').first().waitFor();
  for (const hasText of ['Node 3 was lost', '3/worker.push@0']) await page.getByRole('listitem').filter({ hasText }).first().waitFor();
  // The others dial the frozen node again only when its receive buffer is full, and the kernel chooses that size.
  const payload = Buffer.alloc(30_000, 'x').toString('base64');
  let fillerCount = 0;
  await until(async () => {
    for (let n = 0; n < 16; n += 1) {
      fillerCount += 1;
      await nodes[0].call('/message/send', { from_uid: 'filler', channel_id: `filler${fillerCount}`, channel_type: 1, payload });
    }
    return (await nodes[0].wkctl('nodes', '-o', 'json')).includes('no answer within 3 s');
  }, 'a failed connection attempt');
  const chinese = await visit(t, nodes[1], '/web/cluster', { zh: true });
  await reloadUntilVisible(chinese, chinese.getByText('3 秒内没有应答'));
  await checkLayouts(t, 'unreachable', { overview: '/web/', cluster: '/web/cluster', processes: '/web/processes' });
});

test('an operator drains and resumes the serving node, and its clients stay connected', async (t) => {
  const guest = await visit(t, nodes[1], '/web/cluster?drain=1', { as: 'guest' });
  await cell(guest, 1, 'Role').waitFor();
  assert.equal(await guest.getByText('Drain').count(), 0);
  await guest.close();
  // Polls fail while the serving node changes.
  const page = await visit(t, nodes[1], '/web/cluster', { expectedErrors: /Failed to load resource/ });
  await page.locator('#node-1').getByRole('link', { name: 'Drain…' }).click();
  await page.getByRole('dialog').getByRole('button', { name: 'Drain' }).click();
  await page.getByText('Node 1 is being drained.').waitFor();
  await cell(page, 1, 'Role').getByText('drained').waitFor();
  await cell(page, 2, 'Role').getByText('serving').waitFor();
  await page.getByRole('button', { name: 'Resume' }).click();
  await cell(page, 1, 'Role').getByText('active').waitFor();
  assert.ok(clients.slice(0, 6).every(({ open }) => open));
  await page.goto(`http://${nodes[1].manager}/web/ledger`);
  for (const entry of ['drained node 1', 'resumed node 1']) await reloadUntilVisible(page, page.getByText(entry));
});

test('without a quorum a node explains the outage, and afterwards all nodes remember it', async (t) => {
  const expectedErrors = /Failed to load resource/;
  const operator = await visit(t, nodes[1], '/web/cluster?events=all', { expectedErrors });
  await operator.getByText('the serving role has moved from node 1 to node 2').waitFor();
  const pids = [(await nodes[0].status()).supervisor_pid, await pidOf(nodes[0], 'cluster@0')];
  assert.ok(pids.every(Boolean));
  pids.forEach(freeze);
  await operator.getByRole('heading', { name: 'This node has no quorum' }).waitFor();
  await operator.getByRole('listitem').filter({ hasText: nodes[0].cluster }).getByText('critical').first().waitFor();
  await operator.getByText(/Node 2 has no quorum.*seen only by this node/).waitFor();
  await operator.getByText('Node 3 was lost').first().waitFor();
  await saveScreenshot(operator, 'outage-operator');
  await checkAccessibility(operator);
  assert.ok((await eventsOf(nodes[1])).some(({ kind, seq }) => kind === 'quorum_lost' && seq === null));

  const stranger = await openPage(t, { expectedErrors, width: 390, zh: true });
  const response = await stranger.goto(`http://${nodes[1].manager}/web/`);
  assert.equal(response.status(), 503);
  assert.doesNotMatch(await stranger.locator('main').textContent(), /\d/, 'no id, address or time');
  await saveScreenshot(stranger, 'outage-stranger');
  for (const [password, expected] of [['wrong', '用户名或密码不正确'], [PASSWORDS.guest, nodes[0].cluster]]) {
    await checkAccessibility(stranger);
    await stranger.fill('[name="name"]', 'guest');
    await stranger.fill('[name="password"]', password);
    await stranger.click('form button');
    await stranger.getByText(expected).first().waitFor();
  }
  await checkAccessibility(stranger);

  thawAll();
  await operator.locator('#main').getByText('The cluster has a quorum again').first().waitFor();
  // A sign-in during the outage is no session.
  await stranger.getByRole('heading', { name: '登录以管理此节点' }).waitFor();
  await until(async () => {
    const [first, ...others] = await Promise.all(nodes.map(eventsOf));
    for (const events of others) assert.deepEqual(events, first);
    assert.match(first.filter(({ node }) => node === 3).map(({ kind }) => kind).join(), /process_failed.*node_lost.*node_returned/);
    assert.match(first.map(({ kind }) => kind).join(), /shards_moved.*node_drained.*failover.*quorum_lost.*quorum_restored/);
    return true;
  }, 'the same history on all nodes');
  await saveScreenshot(operator, 'recovered-cluster');
});
