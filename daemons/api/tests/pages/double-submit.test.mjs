// A form that is submitted twice takes effect once.
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { Node, closeBrowser, visit } from './browser.mjs';

/** @type {Node} */
let node;
before(async () => { node = await Node.start(); });
after(async () => { await closeBrowser(); await node?.stop(); });

const storedTexts = async (channel_id, channel_type) => {
  const { messages } = await node.call('/channel/messagesync', { login_uid: 'ann', channel_id, channel_type, limit: 10 });
  return messages.map(({ payload }) => JSON.parse(Buffer.from(payload, 'base64').toString()).content);
};

test('a double click without JavaScript sends one message', async (t) => {
  await node.call('/channel', { channel_id: 'team', channel_type: 2, subscribers: ['ann'] });
  for (const [path, channel_id, channel_type] of [['/web/users/ann', '____system', 1], ['/web/channels/2/team', 'team', 2]]) {
    const page = await visit(t, node, `${path}?ask=send`, { script: false });
    await page.getByLabel('Text').fill('back at noon');
    await page.getByRole('button', { name: 'Send', exact: true }).dblclick();
    await page.getByText(/^The message to \w+ was sent\.$/).waitFor();
    // However fast the browser was: the same form once more.
    await page.goto(`http://${node.manager}${path}?ask=send`);
    const fields = await page.locator('dialog [name]').evaluateAll((elements) => elements.map((field) => [field.getAttribute('name'), /** @type {HTMLInputElement} */ (field).value]));
    const form = { ...Object.fromEntries(fields), text: 'and at one' };
    const action = await page.locator('dialog form').getAttribute('action');
    const responses = await Promise.all([1, 2].map(() => page.request.post(new URL(action, page.url()).href, { form, maxRedirects: 0 })));
    assert.deepEqual(responses.map((response) => response.status()), [303, 303]);
    assert.deepEqual(await storedTexts(channel_id, channel_type), ['back at noon', 'and at one']);
  }
});
