// Users: is ann online, where, and why can she not log in?
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { HOSTILE_NAMES, Node, closeBrowser, checkAccessibility, checkAllLayouts, reloadUntilVisible, until, visit } from './browser.mjs';

/** @type {Node} */
let node;
before(async () => { node = await Node.start(); });
after(async () => { await closeBrowser(); await node?.stop(); });

/** A client that stays until the test `t` ends. */
async function connectClient(t, uid, token, deviceFlag, deviceId) {
  const client = await node.connectClient(uid, token, deviceFlag, deviceId);
  t.after(() => client.socket.destroy());
  return client;
}

const setToken = (uid, device_flag, text) => node.call('/user/token', { uid, device_flag, token: text, device_level: 0 });

test('a user can be found and kicked', async (t) => {
  await setToken('ann', 1, 'secret-of-ann');
  const ann = await connectClient(t, 'ann', 'secret-of-ann');
  const page = await visit(t, node, '/web/users');
  await page.getByRole('heading', { name: '1 user is online' }).waitFor();
  await page.fill('main [name="q"]', 'an');
  await page.keyboard.press('Enter');
  await page.waitForURL(/q=an/);
  await page.getByRole('link', { name: 'ann', exact: true }).click();
  await page.getByRole('heading', { name: 'ann is online' }).waitFor();
  assert.ok(!(await page.content()).includes('secret-of-ann'), 'a token is on the page');
  await page.getByRole('region', { name: 'Connections' }).getByRole('link', { name: 'Kick…' }).click();
  await page.getByRole('dialog').getByRole('button', { name: 'Kick' }).click();
  await page.getByText('ann, Web was kicked.').waitFor();
  await page.getByRole('heading', { name: 'ann is offline' }).waitFor();
  await until(() => !ann.open, 'ann is disconnected');
  await page.getByText('Web logged out: kicked by an operator').waitFor();
});

test('on a phone, a UUID leaves room for the other columns', async (t) => {
  const uid = '0b9f6c1e-52d3-4a7b-9c41-7e8d2f60a5b3';
  await setToken(uid, 1, 't');
  await connectClient(t, uid, 't');
  for (const path of ['/web/users', '/web/users?view=connections']) {
    const page = await visit(t, node, path, { width: 390 });
    await page.getByRole('link', { name: uid }).waitFor();
    assert.equal(await page.locator('.scroll').evaluate((table) => table.scrollWidth - table.clientWidth), 0, path);
  }
});

test('the user page shows the reason for a logout', async (t) => {
  await node.call('/user/token', { uid: 'olga', device_flag: 0, token: 't', device_level: 1 });
  const old = await connectClient(t, 'olga', 't', 0, 'old phone');
  await connectClient(t, 'olga', 't', 0, 'new phone');
  await until(() => !old.open, 'the old phone is disconnected');
  const page = await visit(t, node, '/web/users/olga', { script: false });
  await reloadUntilVisible(page, page.getByText('App logged out: logged in on another device of this type'));
});

test('refused logins are listed with their cause, also without JavaScript', async (t) => {
  await setToken('ben', 1, 'right');
  const ben = await connectClient(t, 'ben', 'wrong');
  await connectClient(t, 'ben', 'wrong');
  assert.match(ben.response, /"code":2/);
  await setToken('bea', 1, 'right');
  await connectClient(t, 'bea', 'wrong');
  await connectClient(t, 'bea', 'right');
  const page = await visit(t, node, '/web/users?view=refused', { script: false });
  await reloadUntilVisible(page, page.getByRole('listitem').filter({ hasText: 'bea' }).getByText('has since logged in'));
  await reloadUntilVisible(page, page.getByRole('heading', { name: '2 users could not log in during the last hour' }));
  await reloadUntilVisible(page, page.getByText('2 times'));
  await page.getByRole('link', { name: 'ben' }).click();
  await page.waitForURL(/users\/ben/);
  await reloadUntilVisible(page, page.getByRole('heading', { name: 'ben is offline, and a login was refused' }));
  await reloadUntilVisible(page, page.getByText('Wrong token'));
});

test('a ban disconnects, refuses the next login, and can be lifted', async (t) => {
  await setToken('carla', 0, 'c');
  const carla = await connectClient(t, 'carla', 'c', 0);
  const page = await visit(t, node, '/web/users/carla', { zh: true });
  await page.getByRole('link', { name: '封禁…' }).click();
  await page.getByRole('dialog').getByRole('button', { name: '封禁' }).click();
  await page.getByRole('heading', { name: 'carla 已被封禁' }).waitFor();
  await until(() => !carla.open, 'carla is disconnected');
  assert.match((await connectClient(t, 'carla', 'c', 0)).response, /"code":19/);
  await page.getByRole('link', { name: '解除封禁…' }).click();
  await page.getByRole('dialog').getByRole('button', { name: '解除封禁' }).click();
  await page.getByText('carla 可重新登录。').waitFor();
  assert.match((await connectClient(t, 'carla', 'c', 0)).response, /"reasonCode":1/);
});

test('bans and mutes are listed with reason and end time, and expire', async (t) => {
  await setToken('finn', 1, 'f');
  const finn = await connectClient(t, 'finn', 'f');
  const page = await visit(t, node, '/web/users/finn?ask=ban', { script: false });
  const dialog = page.getByRole('dialog');
  await dialog.getByLabel('Duration').selectOption('24 hours');
  await dialog.getByLabel('Reason').fill('spam <b>');
  await dialog.getByRole('button', { name: 'Ban' }).click();
  await reloadUntilVisible(page, page.getByText(/banned until .* UTC, 2[34] h left, reason: spam <b> \(by ann\)/));
  await until(() => !finn.open, 'finn is disconnected');
  await setToken('fay', 1, 'f');
  await node.call('/channel/info', { channel_id: 'fred', channel_type: 1, ban: 1 });
  // Long enough for a login on a busy machine.
  const seconds = 20;
  await node.call('/user/mute', { uid: 'fay', seconds, reason: 'too loud' });
  await node.call('/user/ban', { uid: 'fay', seconds });
  const startedAt = Date.now();
  assert.match((await connectClient(t, 'fay', 'f')).response, /"code":19/);
  await page.goto(`http://${node.manager}/web/users?view=barred`);
  const line = (name) => page.getByRole('listitem').filter({ hasText: name });
  await reloadUntilVisible(page, line('finn').getByText('spam <b>'));
  await reloadUntilVisible(page, line('fred').getByText('banned indefinitely'));
  // Without anybody's doing, and at the first attempt behind the end.
  await until(() => Date.now() > startedAt + seconds * 1000 + 500, 'the ban of fay is over');
  assert.match((await connectClient(t, 'fay', 'f')).response, /"reasonCode":1/);
  await page.reload();
  assert.equal(await line('fay').count(), 0);
  assert.deepEqual((await node.call('/user/bans')).bans.map((ban) => ban.uid).filter((uid) => /^f/.test(uid)).sort(), ['finn', 'fred']);
  await line('finn').getByRole('link', { name: 'Lift…' }).click();
  await page.getByRole('dialog').getByRole('button', { name: 'Unban' }).click();
  await page.getByText('finn may log in again.').waitFor();
  assert.match((await connectClient(t, 'finn', 'f')).response, /"reasonCode":1/);
  await checkAllLayouts(t, node, '/web/users?view=barred');
});

test('the user page shows why a chat brings no push', async (t) => {
  const markup = '<img src=x onerror=alert(1)>';
  const set = (channel_id, channel_type, settings) => node.call('/conversations/settings', { uid: 'gus', channel_id, channel_type, ...settings });
  for (const channel_id of ['loud', 'closed', 'plain']) await node.call('/channel', { channel_id, channel_type: 2, subscribers: ['gus'] });
  await node.call('/channel/blacklist_add', { channel_id: 'closed', channel_type: 2, uids: ['gus'] });
  await set('loud', 2, { muted_until: -1, pinned_at: 1 });
  await set(markup, 1, { muted_until: 4102488000 });
  await set('over', 1, { muted_until: 1000000000 });
  for (let i = 0; i < 9; i++) await set(`friend${i}`, 1, { pinned_at: 1 });
  const page = await visit(t, node, '/web/users/gus', { script: false });
  const panel = page.getByRole('region', { name: 'Muted, hidden and pinned chats' });
  await reloadUntilVisible(page, panel.getByText('on the deny list'));
  const rows = (await panel.getByRole('listitem').allInnerTexts()).map((text) => text.replace(/\s+/g, ' '));
  assert.deepEqual(rows.slice(0, 3), [`${markup} muted until 2100-01-01 12:00 UTC`, 'loud muted without an end · pinned', 'closed hidden: on the deny list']);
  assert.equal(rows.length, 10);
  await panel.getByText('Show 2 more').click();
  assert.equal(await panel.getByRole('listitem').count(), 12);
  await page.getByRole('link', { name: '中文' }).click();
  await reloadUntilVisible(page, page.getByText('免打扰，无期限 · 已置顶'));
  await checkAllLayouts(t, node, '/web/users/gus');
});

test('an operator can send a message to a user', async (t) => {
  const page = await visit(t, node, '/web/users/dora');
  await page.getByRole('link', { name: 'Send a message…' }).click();
  await page.getByLabel('Text').fill('Good morning');
  await page.getByRole('button', { name: 'Send' }).click();
  await page.getByText('The message to dora was sent.').waitFor();
  const { messages } = await node.call('/channel/messagesync', { login_uid: 'dora', channel_id: '____system', channel_type: 1, limit: 1 });
  assert.equal(Buffer.from(messages[0].payload, 'base64').toString(), '{"content":"Good morning","type":1}');
});

test('the search opens an exact match and lists prefix matches', async (t) => {
  for (const uid of ['emre', 'emily']) await setToken(uid, 1, 't');
  await node.call('/channel', { channel_id: 'emperors', channel_type: 2, subscribers: ['emre'] });
  const page = await visit(t, node, '/web/users');
  const find = async (text) => {
    // The script of a page takes keys when all of it is there.
    await page.waitForLoadState();
    await page.keyboard.press('/');
    await page.keyboard.type(text);
    await page.keyboard.press('Enter');
  };
  await find('emre');
  await page.getByRole('heading', { name: 'emre is offline' }).waitFor();
  await find('em');
  await page.getByRole('heading', { name: 'Names that begin with “em”' }).waitFor();
  await until(async () => {
    const found = await page.locator('main li a').allTextContents();
    // What did not answer in time is found by the next search.
    return found.join() === 'emre,emily,emperors' || !await page.reload();
  }, 'all three, the shortest name first');
  await find('worker.us');
  assert.equal(await page.getByRole('link', { name: 'worker.user@0' }).getAttribute('href'), '/web/processes/worker.user%400');
});

test('a search without results says so in both languages', async (t) => {
  const page = await visit(t, node, '/web/users?q=zoe');
  await page.getByRole('heading', { name: 'No user begins with “zoe”' }).waitFor();
  await page.getByRole('link', { name: '中文' }).click();
  await page.getByRole('heading', { name: '没有以 “zoe” 开头的用户' }).waitFor();
});

test('look-alike names are distinguishable, and each has a page', async (t) => {
  const page = await visit(t, node, '/web/users');
  for (const [uid, shown] of [['user\u202Eevil', 'user⟨202E⟩evil'], ['  spaced', '␣␣spaced'], ['..', '..'], ['.', '.']]) {
    await setToken(uid, 1, 't');
    await connectClient(t, uid, 't');
    await page.goto(`http://${node.manager}/web/users`);
    await page.getByTitle(shown, { exact: true }).click();
    await page.locator('h1', { hasText: shown }).waitFor();
    await page.getByRole('link', { name: 'Ban…' }).click();
    await page.getByRole('dialog').getByRole('button', { name: 'Ban' }).click();
    await page.getByRole('heading', { name: 'is banned' }).waitFor();
    assert.match((await connectClient(t, uid, 't')).response, /"code":19/, shown);
  }
});

test('hostile names are escaped, and the pages are accessible', async (t) => {
  const names = HOSTILE_NAMES.filter((name) => !/[@#&]/.test(name));
  for (const name of names) {
    await setToken(name, 1, 't');
    await connectClient(t, name, 't');
  }
  const page = await visit(t, node, '/web/users');
  await checkAccessibility(page);
  for (const name of names) {
    await page.goto(`http://${node.manager}/web/users`);
    await page.getByTitle(name, { exact: true }).click();
    await page.locator('h1', { hasText: name }).waitFor();
    await checkAccessibility(page, name);
    assert.notEqual(await page.title(), 'taken');
  }
  for (const path of ['/web/users', '/web/users?view=connections', '/web/users?view=refused', '/web/users/ben', `/web/users/${encodeURIComponent(names[4])}?ask=kick`]) {
    await checkAllLayouts(t, node, path);
  }
});
