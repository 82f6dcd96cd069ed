// The audit log: everything that operators and backends changed, also before the last restart.
import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { after, before, test } from 'node:test';
import { Node, closeBrowser, checkAccessibility, checkAllLayouts, visit } from './browser.mjs';

/** @type {Node} */
let node;
before(async () => { node = await Node.start(); });
after(async () => { await closeBrowser(); await node?.stop(); });

const row = (page, text) => page.getByRole('row').filter({ hasText: text });

test('changes of operators and backends survive a restart, and can be searched and exported', async (t) => {
  // The page stays open while the api restarts.
  const page = await visit(t, node, '/web/users/eve?ask=ban', { expectedErrors: /Failed to load resource/ });
  await page.getByRole('dialog').getByRole('button', { name: 'Ban', exact: true }).click();
  await page.getByText('eve is banned.').waitFor();
  await node.call('/channel/blacklist_add', { channel_id: 'g1', channel_type: 2, uids: ['=cmd'] });
  await node.wkctl('restart', 'api');
  await page.goto(`http://${node.manager}/web/ledger`);
  assert.match(await row(page, 'banned eve').first().innerText(), /ann/);
  assert.match(await row(page, 'deny list of').innerText(), /backend.*added =cmd to the deny list of g1/s);
  assert.match(await row(page, 'restarted api').first().innerText(), /wkctl/);
  await row(page, 'signed in from').first().waitFor();
  await checkAccessibility(page);
  await page.fill('main [name="q"]', 'EVE');
  await page.keyboard.press('Enter');
  await page.waitForURL(/q=EVE/);
  assert.equal(await row(page, 'deny list').count(), 0);
  const [file] = await Promise.all([page.waitForEvent('download'), page.getByRole('link', { name: 'Save as CSV' }).click()]);
  const saved = readFileSync(await file.path(), 'utf8');
  assert.match(saved, /^\ufefftime,who,what,result\r\n.*"ann","banned eve/s);
  await row(page, 'banned eve').getByRole('link', { name: 'eve' }).click();
  await page.waitForURL(/users\/eve$/);
  await checkAllLayouts(t, node, '/web/ledger');
});
