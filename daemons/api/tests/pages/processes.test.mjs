// The Processes page: what an operator sees and does while clients are connected.
import assert from 'node:assert/strict';
import { appendFileSync } from 'node:fs';
import { join } from 'node:path';
import { after, before, test } from 'node:test';
import { Node, closeBrowser, waitForCount, checkAllLayouts, reloadUntilVisible, until, visit } from './browser.mjs';

/** @type {Node} */
let node;
before(async () => { node = await Node.start('\ndemo:\n  kill: true'); });
after(async () => { await closeBrowser(); await node?.stop(); });

const status = async () => JSON.parse(await node.wkctl('status', '-o', 'json'));
const instance = async (name) => (await status()).instances.find((entry) => entry.name === name);
const row = (page, name) => page.getByRole('row').filter({ has: page.getByRole('link', { name, exact: true }) });

test('the table matches wkctl status, and a row opens the details', async (t) => {
  const page = await visit(t, node, '/web/processes');
  const { instances } = await status();
  await page.getByRole('heading', { name: `${instances.length} of ${instances.length} processes are ready` }).waitFor();
  await until(async () => {
    const rows = await Promise.all((await status()).instances.map(async (entry) => (await row(page, entry.name).innerText()).includes(entry.state)));
    return rows.every(Boolean);
  }, 'each row has the state of its process');
  await row(page, 'worker.push@0').click();
  await page.getByRole('heading', { name: 'worker.push@0' }).waitFor();
  assert.equal(decodeURIComponent(new URL(page.url()).pathname), '/web/processes/worker.push@0');
  await checkAllLayouts(t, node, '/web/processes/worker.push@0');
});

test('a process can be restarted, held and released, and events name the operator', async (t) => {
  const page = await visit(t, node, '/web/processes/worker.user@0');
  const { generation } = await instance('worker.user@0');
  await page.getByRole('link', { name: 'Restart…' }).click();
  await page.getByText('Clients stay connected.').waitFor();
  await page.getByRole('button', { name: 'Restart', exact: true }).click();
  // What takes longer than two seconds goes on behind the answer.
  await page.getByText(/^worker\.user@0 (was|is being) restarted\.$/).waitFor();
  await until(async () => {
    const now = await instance('worker.user@0');
    return now.state === 'ready' && now.generation === generation + 1;
  }, 'the next one is ready');
  await page.getByRole('button', { name: 'Hold' }).click();
  await page.getByText('worker.user@0 is on hold.', { exact: true }).waitFor();
  assert.ok((await instance('worker.user@0')).held);
  await page.getByRole('button', { name: 'Release' }).click();
  await page.getByText('worker.user@0 is released.', { exact: true }).waitFor();
  assert.match(await node.wkctl('events'), /restart worker\.user@0 +\[ann, uid/);
});

test('a killed worker restarts, and the page updates', async (t) => {
  const page = await visit(t, node, '/web/processes/worker.push@0');
  const restarts = async () => Number(await row(page, 'worker.push@0').locator('td').nth(4).innerText());
  const before = await restarts();
  await page.getByRole('link', { name: 'Kill…' }).click();
  await page.getByRole('button', { name: 'Kill', exact: true }).click();
  await page.getByText('worker.push@0 was killed.', { exact: true }).waitFor();
  await until(async () => await restarts() === before + 1, 'one more restart');
  await page.getByText('killed externally by signal 9').waitFor();
  await page.goto(`http://${node.manager}/web/processes/cluster%400`);
  assert.equal(await page.getByRole('link', { name: 'Kill…' }).count(), 0, 'only workers can be killed');
});

test('an open page survives a restart of the api', async (t) => {
  const page = await visit(t, node, '/web/processes/api@0', { expectedErrors: /Failed to load resource/ });
  const { generation } = await instance('api@0');
  await page.getByRole('link', { name: 'Restart…' }).click();
  await page.getByRole('button', { name: 'Restart', exact: true }).click();
  await page.getByText('api@0 is being restarted.', { exact: true }).waitFor();
  const next = await until(async () => {
    const now = await instance('api@0');
    return now.generation === generation + 1 && now.pid;
  }, 'the next one');
  await page.locator('dd', { hasText: String(next) }).waitFor();
  await page.locator('.when-lost').waitFor({ state: 'hidden' });
});

test('workers can be scaled without JavaScript', async (t) => {
  const page = await visit(t, node, '/web/processes', { script: false });
  await page.getByRole('link', { name: 'Scale workers…' }).click();
  await page.getByLabel('worker.channel').fill('2');
  await page.getByRole('button', { name: 'Scale', exact: true }).click();
  await until(async () => (await instance('worker.channel@1'))?.state === 'ready', 'a second worker');
  await reloadUntilVisible(page, row(page, 'worker.channel@1'));
});

test('reload and upgrade replace outdated processes without disconnecting clients', async (t) => {
  appendFileSync(join(node.folder, 'wukongim.yaml'), '\njwt:\n  expire: 24h\n');
  const page = await visit(t, node, '/web/processes/supervisor', { expectedErrors: /Failed to load resource/ });
  await page.getByRole('link', { name: 'Reload configuration…' }).click();
  await page.getByText('jwt.expire').waitFor();
  await page.getByRole('button', { name: 'Reload', exact: true }).click();
  await page.getByText('The configuration was reloaded.').waitFor();
  // The page may be loading itself again.
  await until(() => page.goto(`http://${node.manager}/web/processes`), 'the page of all processes');
  await page.getByRole('link', { name: 'Upgrade…' }).click();
  await page.locator('dialog').getByText('api@0').waitFor();
  await page.getByRole('button', { name: 'Upgrade', exact: true }).click();
  await page.getByText('clients disconnected').waitFor();
  await reloadUntilVisible(page, page.getByText(/Done: \d+ replaced/));
  assert.equal(await page.locator('.roll .figure').innerText(), '0');
  await waitForCount(page.getByRole('link', { name: 'Upgrade…' }), 0);
});

test('the log has its own URL', async (t) => {
  const page = await visit(t, node, '/web/processes/gateway@0?log=1');
  await page.getByRole('heading', { name: 'Log of gateway@0' }).waitFor();
  await page.locator('.log', { hasText: 'ready' }).waitFor();
});

test('a read-only operator sees no buttons', async (t) => {
  const page = await visit(t, node, '/web/processes/worker.push@0?ask=kill', { as: 'guest' });
  for (const name of ['Restart…', 'Kill…', 'Scale workers…']) assert.equal(await page.getByRole('link', { name }).count(), 0, name);
  assert.equal(await page.locator('dialog').count(), 0);
  await page.getByRole('link', { name: 'Log', exact: true }).waitFor();
});

test('a new admin password ends existing sessions', async (t) => {
  const { password } = JSON.parse(await node.wkctl('manager', 'password', '-o', 'json'));
  const page = await visit(t, node, '/web/processes', { as: 'guest', expectedErrors: /401/ });
  await page.getByRole('button', { name: 'Sign out' }).click();
  const signIn = async (value) => {
    await page.fill('[name="name"]', 'admin');
    await page.fill('[name="password"]', value);
    await page.keyboard.press('Enter');
  };
  await signIn(password);
  await page.getByText('signed in as admin').waitFor();
  await node.wkctl('manager', 'password');
  // The open page hears of it.
  await page.locator('[name="password"]').waitFor();
});
