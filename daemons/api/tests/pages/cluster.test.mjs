// The page about the cluster: one node, and its daemon that comes and goes.
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { Node, closeBrowser, reloadUntilVisible, visit } from './browser.mjs';

/** @type {Node} */
let node;
before(async () => { node = await Node.start(); });
after(async () => { await closeBrowser(); await node?.stop(); });

test('a single node shows the backup command and collapsed details', async (t) => {
  const page = await visit(t, node, '/web/cluster');
  await reloadUntilVisible(page, page.getByRole('heading', { name: 'Single node: data is not replicated' }));
  await reloadUntilVisible(page, page.locator('pre', { hasText: 'wkctl backup' }));
  await reloadUntilVisible(page, page.getByText('There is no backup yet'));
  const users = page.getByRole('cell', { name: 'Users, channels, conversations' });
  assert.equal(await users.isVisible(), false);
  await page.getByText('Details').click();
  await users.waitFor();
});

test('the page reports a stopped cluster daemon and recovers', async (t) => {
  const page = await visit(t, node, '/web/cluster');
  await node.wkctl('stop', 'cluster', '--force-alone');
  await page.getByRole('heading', { name: 'state is unavailable' }).waitFor();
  await node.wkctl('start', 'cluster');
  await page.getByRole('heading', { name: 'Single node: data is not replicated' }).waitFor();
});
