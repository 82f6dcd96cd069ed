// Do webhooks and plugins work? What an operator finds out and does about it.
import assert from 'node:assert/strict';
import { createServer } from 'node:http';
import { after, before, test } from 'node:test';
import { chmodSync, mkdirSync, symlinkSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { HOSTILE_NAMES, Node, closeBrowser, checkAccessibility, checkAllLayouts, until, visit } from './browser.mjs';

/** @type {Node} */
let node;
/** A business backend: what it answers can be changed. */
const backend = { status: 200, requests: [] };
const server = createServer((request, response) => {
  let body = '';
  request.on('data', (data) => { body += data; });
  request.on('end', () => {
    backend.requests.push({ url: request.url, body, replay: request.headers['webhook-replay'] });
    // It never stands this one.
    const refuses = body.includes(Buffer.from('poison').toString('base64').slice(0, 7));
    response.writeHead(refuses ? 400 : backend.status, { 'Content-Length': '0' }).end();
  });
});

before(async () => {
  await new Promise((resolve) => { server.listen(0, '127.0.0.1', () => resolve(undefined)); });
  const { port } = /** @type {import('node:net').AddressInfo} */ (server.address());
  node = await Node.start(`webhook:\n  endpoints:\n    - {name: crm, url: "http://127.0.0.1:${port}/hook?token=secret", events: [msg.notify]}`);
  const plugins = join(node.folder, 'plugins');
  mkdirSync(plugins, { recursive: true });
  writeFileSync(join(plugins, 'broken.wkp'), `#!/bin/sh\necho '${HOSTILE_NAMES[0]}'\nexit 3\n`);
  chmodSync(join(plugins, 'broken.wkp'), 0o755);
});
after(async () => { await closeBrowser(); await node?.stop(); server.close(); });

test('a webhook can be tested, and gets its backlog after a failure', async (t) => {
  const page = await visit(t, node, '/web/extensions/webhooks/crm');
  await page.getByRole('button', { name: 'Send a test event' }).click();
  await page.getByText('crm accepted the test event').waitFor();
  assert.ok(backend.requests.some(({ body }) => body === '[]'), 'an event without content');
  assert.ok(!(await page.content()).includes('secret'), 'the address is shown without its query');
  backend.status = 502;
  await node.sendText('ann', 'ben', 1, 'hello');
  await page.getByRole('heading', { name: 'crm has refused all requests' }).waitFor();
  await page.getByText('backend answered 502').first().waitFor();
  await page.goto(`http://${node.manager}/web/extensions`);
  await page.getByRole('heading', { name: 'crm has refused all requests' }).waitFor();
  backend.status = 200;
  await page.getByRole('heading', { name: 'Webhooks and plugins are healthy' }).or(page.getByRole('heading', { name: 'broken.wkp' })).waitFor();
  await until(() => backend.requests.some(({ body }) => body.includes('"ben"')), 'the message came');
});

test('dead letters are listed without their text and can be discarded', async (t) => {
  for (const name of HOSTILE_NAMES) await node.call('/channel', { channel_id: name.slice(0, 100), channel_type: 2, subscribers: ['ann'] }).catch(() => {});
  const payload = Buffer.from('poison').toString('base64');
  await node.call('/message/send', { from_uid: 'ann', channel_id: 'ben', channel_type: 1, payload });
  const page = await visit(t, node, '/web/extensions/webhooks/crm');
  await until(async () => {
    // Others have to be taken meanwhile.
    await node.sendText('ann', 'ben', 1, 'good');
    return page.getByText('Discard…').isVisible();
  }, 'a dead letter');
  assert.ok(!(await page.content()).includes(payload));
  await page.getByText('Discard…').click();
  await page.getByRole('dialog').getByRole('button', { name: 'Discard' }).click();
  await page.getByText('Events discarded: 1.').waitFor();
});

test('messages can be replayed', async (t) => {
  const page = await visit(t, node, '/web/extensions/webhooks/crm?ask=replay', { script: false });
  await page.getByRole('dialog').getByRole('button', { name: 'Replay' }).click();
  await page.getByText('Replaying the messages of the last').waitFor();
  await until(() => backend.requests.some(({ replay }) => replay), 'a request that is marked');
});

test('a crashing plugin shows its output, escaped', async (t) => {
  const page = await visit(t, node, '/web/extensions/plugins/broken.wkp');
  await page.getByRole('heading', { name: 'broken.wkp is not running' }).waitFor();
  await page.getByText(HOSTILE_NAMES[0]).first().waitFor();
  assert.notEqual(await page.title(), 'taken');
  const chinese = await visit(t, node, '/web/extensions/plugins/broken.wkp', { zh: true });
  await chinese.getByText('已结束，退出码 3').first().waitFor();
  // The overview leads to this page.
  await chinese.goto(`http://${node.manager}/web/`);
  await chinese.locator('a[href="/web/extensions/plugins/broken.wkp"]').waitFor();
  await page.getByText('Remove…').click();
  await page.getByRole('dialog').getByRole('button', { name: 'Remove' }).click();
  await page.waitForURL(/extensions$/);
});

test('a running plugin reports a problem and refuses a setting', async (t) => {
  symlinkSync(join(process.env.WK_BIN_DIR ?? '', 'wk-assistant'), join(node.folder, 'plugins', 'assistant.wkp'));
  const page = await visit(t, node, '/web/'), path = '/web/extensions/plugins/wk.plugin.assistant';
  await page.locator(`a[href="${path}"]`).click();
  await page.getByRole('heading', { name: 'Plugin wk.plugin.assistant is failing' }).waitFor();
  const configure = async (/** @type {string} */ address) => {
    await page.goto(`http://${node.manager}${path}?ask=configure`);
    await page.fill('[name="set.address"]', address);
    await page.fill('[name="set.name"]', 'bot');
    await page.getByRole('button', { name: 'Save' }).click();
  };
  await configure('127.0.0.1:8080/v1');
  await page.getByText('the plugin refuses this change').waitFor();
  await configure(`http://${node.api}/v1`);
  await page.getByRole('heading', { name: 'wk.plugin.assistant is ready' }).waitFor();
  await page.goto(`http://${node.manager}/web/ledger`);
  await page.getByText('configured plugin wk.plugin.assistant: address, name').waitFor();
});

test('a read-only operator sees no buttons or dialogs', async (t) => {
  const page = await visit(t, node, '/web/extensions/webhooks/crm?ask=replay', { as: 'guest' });
  assert.equal(await page.locator('main form, main .btn, dialog').count(), 0);
});

test('the pages are accessible in all layouts', async (t) => {
  await checkAllLayouts(t, node, '/web/extensions');
  await checkAllLayouts(t, node, '/web/extensions/webhooks/crm');
  const page = await visit(t, node, '/web/extensions?ask=install', { width: 390 });
  await checkAccessibility(page);
});
