// Channels: find one, read it, uncover its texts, write to it, ban it, delete its messages.
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { HOSTILE_NAMES, Node, closeBrowser, waitForCount, checkAllLayouts, until, visit } from './browser.mjs';

/** @type {Node} */
let node;
before(async () => {
  node = await Node.start();
  await node.call('/channel', { channel_id: 'team', channel_type: 2, subscribers: Array.from({ length: 45 }, (_, n) => `user${n}`) });
  for (let n = 1; n <= 25; n += 1) await node.sendText('user1', 'team', 2, `secret ${n}`);
  await node.sendText('ann', 'ben', 1, 'hello ben');
});
after(async () => { await closeBrowser(); await node?.stop(); });

test('a channel can be searched, paged through, and its texts revealed', async (t) => {
  const page = await visit(t, node, '/web/channels');
  await page.fill('main [name="q"]', 'te');
  await page.keyboard.press('Enter');
  await page.waitForURL(/q=te/);
  await page.getByRole('link', { name: 'team' }).click();
  await page.getByText('25 messages').waitFor();
  await waitForCount(page.locator('.said'), 20);
  assert.equal(await page.getByText('secret').count(), 0, 'texts are covered');

  await page.getByRole('button', { name: 'Show texts' }).click();
  await page.getByText('secret 25').waitFor();
  await until(async () => (await node.wkctl('logs', 'api')).includes('viewed the message texts of team'), 'the access is recorded');
  await page.getByRole('link', { name: 'Older messages' }).click();
  await page.getByText('secret 5', { exact: true }).waitFor();
  await waitForCount(page.locator('.said'), 5);
  // Another operator does not see them by the same address.
  const other = await visit(t, node, new URL(page.url()).pathname + new URL(page.url()).search, { as: 'guest' });
  assert.equal(await other.getByText('secret').count(), 0);

  await page.getByRole('link', { name: 'Next 20' }).click();
  await page.getByRole('link', { name: 'First page' }).waitFor();
});

test('an operator without the texts permission cannot read messages', async (t) => {
  const page = await visit(t, node, '/web/channels/2/team', { as: 'clerk' });
  await page.getByText('Your account may not read message texts.').waitFor();
  assert.equal(await page.getByRole('button', { name: 'Show texts' }).count(), 0);
  const login = await fetch(`http://${node.manager}/manager/login`, { method: 'POST', body: JSON.stringify({ username: 'clerk', password: 'clerk' }) });
  const headers = { Authorization: `Bearer ${(await login.json()).token}` };
  assert.equal((await fetch(`http://${node.manager}/cluster/channels`, { headers })).status, 200);
  assert.equal((await fetch(`http://${node.manager}/cluster/messages`, { headers })).status, 400);
});

test('read positions of members appear on the page and in the API', async (t) => {
  const readers = () => node.call('/channel/readers?channel_id=team&channel_type=2&limit=1');
  // A conversation is made a moment after its member was added.
  await until(async () => (await readers()).members[0].unread === 25, 'nothing is read');
  await node.call('/conversations/setUnread', { uid: 'user0', channel_id: 'team', channel_type: 2, unread: 4 });
  assert.deepEqual(await readers(), { status: 200, last_msg_seq: 25, more: 1, members: [{ uid: 'user0', online: 0, read_to_msg_seq: 21, unread: 4 }] });
  const page = await visit(t, node, '/web/channels/2/team'), first = page.locator('aside li').first();
  await first.getByText('read up to 21 of 25').waitFor();
  await first.getByText('offline').waitFor();
  await page.getByLabel('Find a member').fill('user7');
  await page.keyboard.press('Enter');
  await first.getByRole('link', { name: 'user7', exact: true }).waitFor();
  await page.getByRole('link', { name: 'First page' }).click();
  await first.getByRole('link', { name: 'user0', exact: true }).waitFor();

  await page.getByRole('link', { name: 'Next 20' }).click();
  await page.getByRole('link', { name: 'Next 20' }).click();
  await page.locator('aside').getByRole('link', { name: /^Remove / }).last().click();
  await page.getByRole('button', { name: 'Remove' }).click();
  await page.getByText('team: 1 removed.').waitFor();
  await page.getByText('44 members').waitFor();
  // The way back leads to no question.
  await page.getByRole('link', { name: 'Ban…' }).click();
  // The script takes keys when it has opened the question.
  await page.locator('dialog:modal').waitFor();
  await page.keyboard.press('Escape');
  await page.waitForURL((url) => !url.search.includes('ask='));
  await page.goBack();
  assert.equal(await page.locator('dialog').count(), 0);
});

test('a person channel is found by both names', async (t) => {
  const page = await visit(t, node, '/web/channels?q=ann+ben');
  await page.getByRole('link', { name: 'ann · ben' }).click();
  await page.getByRole('heading', { name: 'ann · ben' }).waitFor();
  await page.getByText('1 message').first().waitFor();
});

test('an operator can send, ban and delete; a read-only operator cannot', async (t) => {
  const page = await visit(t, node, '/web/channels/2/team');
  await page.getByRole('link', { name: 'Send a message…' }).click();
  await page.fill('[name="text"]', 'back at noon');
  await page.getByRole('button', { name: 'Send' }).click();
  await page.getByText('The message to team was sent.').waitFor();
  await page.getByText('26 messages').waitFor();

  await page.getByRole('link', { name: 'Ban…' }).click();
  await page.getByLabel('Duration').selectOption('24 hours');
  await page.getByLabel('Reason').fill('spam');
  await page.getByRole('button', { name: 'Ban' }).click();
  await page.getByRole('heading', { name: 'team is banned: nobody can write' }).waitFor();
  await page.getByText(/banned until .*, 2[34] h left, reason: spam \(by ann\)/).waitFor();
  await page.goto(`http://${node.manager}/web/users?view=barred`);
  const line = page.getByRole('listitem').filter({ hasText: 'team' });
  await line.getByText('spam').waitFor();
  await line.getByRole('link', { name: 'Lift…' }).click();
  await page.getByRole('button', { name: 'Unban' }).click();
  await page.getByText('team is no longer banned.').waitFor();

  await page.getByRole('link', { name: 'Delete messages…' }).click();
  await page.selectOption('[name="days"]', 'all');
  await page.fill('[name="word"]', 'tea');
  await page.getByRole('button', { name: 'Delete messages' }).click();
  await page.getByText('Nothing was deleted').waitFor();
  // The question is still there, with what was chosen.
  assert.equal(await page.locator('[name="days"]').inputValue(), 'all');
  assert.equal(await page.locator('[name="word"]').getAttribute('aria-invalid'), 'true');
  await page.fill('[name="word"]', 'team');
  await page.getByRole('button', { name: 'Delete messages' }).click();
  await page.getByText('26 messages deleted').waitFor();
  await page.getByText('No messages yet.').waitFor();

  const guest = await visit(t, node, '/web/channels/2/team?ask=delete', { as: 'guest' });
  assert.equal(await guest.locator('#main .btn.danger, dialog').count(), 0);
});

test('channels with hostile names can be created and read', async (t) => {
  const page = await visit(t, node, '/web/channels?ask=new', { zh: true });
  const names = HOSTILE_NAMES.filter((name) => !/[@#&]/.test(name) && name.length < 300);
  assert.ok(names.length >= 3);
  for (const name of names) {
    await page.goto(`http://${node.manager}/web/channels?ask=new`);
    await page.fill('[name="id"]', name);
    await page.fill('[name="users"]', HOSTILE_NAMES.join('\n'));
    await page.getByRole('button', { name: '创建频道' }).click();
    await page.getByRole('heading', { name, exact: true }).waitFor();
    await node.sendText('ann', name, 2, name);
    await page.reload();
    await page.getByRole('button', { name: '显示内容' }).click();
    await page.locator('.said .text').waitFor();
    assert.equal(await page.locator('.said .text').textContent(), name);
    await waitForCount(page.locator('aside .list li'), HOSTILE_NAMES.length);
  }
});

test('the page recovers when the cluster daemon is back', async (t) => {
  const page = await visit(t, node, '/web/channels/2/team', { expectedErrors: /Failed to load resource/ });
  await node.wkctl('stop', 'cluster', '--force-alone');
  await page.getByRole('heading', { name: 'Messages are temporarily unavailable' }).waitFor();
  await node.wkctl('start', 'cluster');
  await page.getByRole('heading', { name: 'team' }).waitFor();
});

test('the pages are accessible in all layouts', async (t) => {
  await checkAllLayouts(t, node, '/web/channels');
  await checkAllLayouts(t, node, '/web/channels/2/team');
  await checkAllLayouts(t, node, '/web/channels/2/team?ask=delete');
});
