// What holds, where it comes from, and what an operator does with it.
import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { appendFileSync, readFileSync, writeFileSync } from 'node:fs';
import { after, before, test } from 'node:test';
import { join } from 'node:path';
import { Node, closeBrowser, readable, readableEverywhere, shows, until, visit } from './browser.mjs';

/** @type {Node} */
let node;
before(async () => { node = await Node.start('connIdleTime: 2m\njwt:\n  secret: s3cret', { WK_TAG_EXPIRE: '7m' }); });
after(async () => { await closeBrowser(); await node?.stop(); });

const row = (page, key) => page.getByRole('row').filter({ hasText: key });

test('each value says where it comes from, and secrets are not shown', async (t) => {
  const page = await visit(t, node, '/web/settings');
  await shows(page, page.getByRole('heading', { name: 'All settings are applied' }));
  assert.match(await row(page, 'connIdleTime').innerText(), /2m\s+3m\s+wukongim\.yaml:\d+/);
  assert.match(await row(page, 'tag.expire').innerText(), /7m.*environment WK_TAG_EXPIRE/s);
  assert.match(await row(page, 'jwt.secret').innerText(), /\*\*\*/);
  assert.ok(!(await page.content()).includes('s3cret'));
  await page.fill('main [name="q"]', 'RETENTION');
  await page.keyboard.press('Enter');
  await page.waitForURL(/q=RETENTION/);
  assert.match(await row(page, 'retention').first().innerText(), /default/);
});

test('a change of the file is shown, explained and read', async (t) => {
  const file = join(node.folder, 'wukongim.yaml');
  const before = readFileSync(file, 'utf8');
  appendFileSync(file, 'disableCMDMessageSync: true\n');
  const page = await visit(t, node, '/web/settings', { script: false });
  await shows(page, page.getByRole('heading', { name: 'The file has changes that are not applied yet' }));
  await page.getByText('Reload…').click();
  await page.getByRole('dialog').getByText('disableCMDMessageSync').waitFor();
  await page.getByRole('dialog').getByRole('button', { name: 'Reload', exact: true }).click();
  await shows(page, page.getByRole('heading', { name: 'Old settings are still in use by' }));
  writeFileSync(file, `${before}connIdleTime: never\n`.replace('connIdleTime: 2m\n', ''));
  await shows(page, page.getByRole('heading', { name: 'The configuration was refused' }));
  await page.getByText(/connIdleTime = "never" is refused: expected .* \(wukongim\.yaml:\d+\)/).waitFor();
  await readable(await visit(t, node, '/web/settings'));
  writeFileSync(file, before);
});

test('a process logs more for a while', async (t) => {
  const page = await visit(t, node, '/web/settings?ask=log');
  await page.selectOption('[name="name"]', 'api@0');
  await page.selectOption('[name="level"]', 'trace');
  await page.getByRole('button', { name: 'Apply', exact: true }).click();
  await page.getByText('For 10 minutes: log level trace for 600 s: api@0').waitFor();
  await until(async () => (await node.wkctl('logs', '--lines', '100000', 'api')).includes('log filter changed'), 'a line about it');
});

test('the support bundle has everything but names, texts and secrets', async (t) => {
  await node.message('somebody', 'another', 1, 'a private text');
  const page = await visit(t, node, '/web/settings');
  const bundle = async () => {
    const download = page.waitForEvent('download');
    await page.getByRole('link', { name: 'Download' }).click();
    const path = await (await download).path();
    const all = execFileSync('tar', ['-xzOf', path], { maxBuffer: 64 << 20 }).toString();
    // What does not answer in time is named instead.
    assert.ok(!all.includes('not known:'), all.match(/not known:.*/)?.[0]);
    return { path, all };
  };
  const { path, all } = await until(bundle, 'everything answers');
  const names = execFileSync('tar', ['-tzf', path]).toString().trim().split('\n');
  assert.deepEqual(names, ['versions', 'status', 'settings', 'metrics', 'events', 'logs'].map((name) => `wukongim/${name}.txt`));
  for (const part of ['connIdleTime: 2m', 'wk_api_requests_total', 'api@0']) assert.ok(all.includes(part), part);
  for (const secret of ['s3cret', 'a private text', Buffer.from('a private text').toString('base64').slice(0, 12), 'somebody']) {
    assert.ok(!all.includes(secret), `${secret}: ${all.split('\n').find((line) => line.includes(secret))}`);
  }
});

test('who may only look sees settings and no button', async (t) => {
  const page = await visit(t, node, '/web/settings?ask=read', { as: 'guest' });
  await row(page, 'connIdleTime').waitFor();
  assert.equal(await page.locator('main .btn:not([type]):not(form[role="search"] .btn), dialog').count(), 0);
  const answer = await page.request.get(`http://${node.manager}/web/settings/bundle`);
  assert.equal(answer.status(), 404);
});

test('the page can be read by everybody', async (t) => {
  await readableEverywhere(t, node, '/web/settings');
  await readableEverywhere(t, node, '/web/settings?all=1');
});
