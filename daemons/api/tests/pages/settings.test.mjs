// The Settings page: active values and their sources, reload, log level and support bundle.
import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { appendFileSync, readFileSync, writeFileSync } from 'node:fs';
import { after, before, test } from 'node:test';
import { join } from 'node:path';
import { Node, closeBrowser, checkAccessibility, checkAllLayouts, reloadUntilVisible, until, visit } from './browser.mjs';

/** @type {Node} */
let node;
before(async () => { node = await Node.start('connIdleTime: 2m\njwt:\n  secret: s3cret', { WK_TAG_EXPIRE: '7m' }); });
after(async () => { await closeBrowser(); await node?.stop(); });

const row = (page, key) => page.getByRole('row').filter({ hasText: key });

test('each value shows its source, and secrets are hidden', async (t) => {
  const page = await visit(t, node, '/web/settings');
  await reloadUntilVisible(page, page.getByRole('heading', { name: 'All settings are applied' }));
  assert.match(await row(page, 'connIdleTime').innerText(), /2m\s+3m\s+wukongim\.yaml:\d+/);
  assert.match(await row(page, 'tag.expire').innerText(), /7m.*environment WK_TAG_EXPIRE/s);
  assert.match(await row(page, 'jwt.secret').innerText(), /\*\*\*/);
  assert.ok(!(await page.content()).includes('s3cret'));
  await page.fill('main [name="q"]', 'RETENTION');
  await page.keyboard.press('Enter');
  await page.waitForURL(/q=RETENTION/);
  assert.match(await row(page, 'retention').first().innerText(), /default/);
});

test('a changed file is detected, previewed and reloaded', async (t) => {
  const file = join(node.folder, 'wukongim.yaml');
  const before = readFileSync(file, 'utf8');
  appendFileSync(file, 'disableCMDMessageSync: true\n');
  const page = await visit(t, node, '/web/settings', { script: false });
  await reloadUntilVisible(page, page.getByRole('heading', { name: 'The file has changes that are not applied yet' }));
  await page.getByText('Reload…').click();
  await page.getByRole('dialog').getByText('disableCMDMessageSync').waitFor();
  await page.getByRole('dialog').getByRole('button', { name: 'Reload', exact: true }).click();
  await reloadUntilVisible(page, page.getByRole('heading', { name: 'Old settings are still in use by' }));
  writeFileSync(file, `${before}connIdleTime: never\n`.replace('connIdleTime: 2m\n', ''));
  await reloadUntilVisible(page, page.getByRole('heading', { name: 'The configuration was refused' }));
  await page.getByText(/connIdleTime is refused: expected .* \(wukongim\.yaml:\d+\)/).waitFor();
  await checkAccessibility(await visit(t, node, '/web/settings'));
  writeFileSync(file, before);
});

test('the log level of a process can be raised temporarily', async (t) => {
  const page = await visit(t, node, '/web/settings?ask=log');
  await page.selectOption('[name="name"]', 'api@0');
  await page.selectOption('[name="level"]', 'trace');
  await page.getByRole('button', { name: 'Apply', exact: true }).click();
  await page.getByText('For 10 minutes: log level trace for 600 s: api@0').waitFor();
  await until(async () => (await node.wkctl('logs', '--lines', '100000', 'api')).includes('log filter changed'), 'a line about it');
});

test('the support bundle is complete but has no names, texts or secrets', async (t) => {
  await node.sendText('somebody', 'another', 1, 'a private text');
  const page = await visit(t, node, '/web/settings');
  const bundle = async () => {
    const download = page.waitForEvent('download');
    await page.getByRole('link', { name: 'Download' }).click();
    const path = await (await download).path();
    const contents = execFileSync('tar', ['-xzOf', path], { maxBuffer: 64 << 20 }).toString();
    // What does not answer in time is named instead.
    assert.ok(!contents.includes('not known:'), contents.match(/not known:.*/)?.[0]);
    return { path, all: contents };
  };
  const { path, all: contents } = await until(bundle, 'everything answers');
  const names = execFileSync('tar', ['-tzf', path]).toString().trim().split('\n');
  assert.deepEqual(names, ['versions', 'status', 'settings', 'metrics', 'events', 'logs'].map((name) => `wukongim/${name}.txt`));
  for (const part of ['connIdleTime: 2m', 'wk_api_requests_total', 'api@0']) assert.ok(contents.includes(part), part);
  for (const secret of ['s3cret', 'a private text', Buffer.from('a private text').toString('base64').slice(0, 12), 'somebody']) {
    assert.ok(!contents.includes(secret), `${secret}: ${contents.split('\n').find((line) => line.includes(secret))}`);
  }
});

test('a read-only operator sees settings but no buttons', async (t) => {
  const page = await visit(t, node, '/web/settings?ask=read', { as: 'guest' });
  await row(page, 'connIdleTime').waitFor();
  assert.equal(await page.locator('main .btn:not([type]):not(form[role="search"] .btn), dialog').count(), 0);
  const response = await page.request.get(`http://${node.manager}/web/settings/bundle`);
  assert.equal(response.status(), 404);
});

test('the page is accessible in all layouts', async (t) => {
  await checkAllLayouts(t, node, '/web/settings');
  await checkAllLayouts(t, node, '/web/settings?all=1');
});
