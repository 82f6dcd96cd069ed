// Users: is ann online, where, and why can she not log in?
import assert from 'node:assert/strict';
import { connect } from 'node:net';
import { after, before, test } from 'node:test';
import { HOSTILE, Node, closeBrowser, readable, readableEverywhere, shows, until, visit } from './browser.mjs';

/** @type {Node} */
let node;
before(async () => { node = await Node.start('tokenAuthOn: true'); });
after(async () => { await closeBrowser(); await node?.stop(); });

/** A client that logs in and stays; `t`: the test that ends it. Answers with what the server said, and whether it is still connected. */
async function client(t, uid, token, deviceFlag = 1, deviceId = `d${deviceFlag}`) {
  const [host, port] = node.tcp.split(':');
  const socket = connect(Number(port), host);
  t.after(() => socket.destroy());
  const state = { answer: '', open: true };
  socket.on('data', (data) => { state.answer += data; });
  socket.on('close', () => { state.open = false; });
  socket.on('error', () => { state.open = false; });
  const params = { uid, token, deviceId, deviceFlag, clientTimestamp: Date.now() };
  socket.write(JSON.stringify({ jsonrpc: '2.0', method: 'connect', id: '1', params }));
  await until(() => state.answer, `${uid} has an answer`);
  return state;
}

const token = (uid, device_flag, text) => node.call('/user/token', { uid, device_flag, token: text, device_level: 0 });

test('a user is found and kicked, and is gone', async (t) => {
  await token('ann', 1, 'secret-of-ann');
  const ann = await client(t, 'ann', 'secret-of-ann');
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

test('a user who was logged out is told why', async (t) => {
  await node.call('/user/token', { uid: 'olga', device_flag: 0, token: 't', device_level: 1 });
  const old = await client(t, 'olga', 't', 0, 'old phone');
  await client(t, 'olga', 't', 0, 'new phone');
  await until(() => !old.open, 'the old phone is disconnected');
  const page = await visit(t, node, '/web/users/olga', { script: false });
  await shows(page, page.getByText('App logged out: logged in on another device of this type'));
});

test('who cannot log in is told with what to do, without scripts too', async (t) => {
  await token('ben', 1, 'right');
  const ben = await client(t, 'ben', 'wrong');
  await client(t, 'ben', 'wrong');
  assert.match(ben.answer, /"code":2/);
  await token('bea', 1, 'right');
  await client(t, 'bea', 'wrong');
  await client(t, 'bea', 'right');
  const page = await visit(t, node, '/web/users?view=refused', { script: false });
  await shows(page, page.getByRole('listitem').filter({ hasText: 'bea' }).getByText('has since logged in'));
  await shows(page, page.getByRole('heading', { name: '2 users could not log in during the last hour' }));
  await shows(page, page.getByText('2 times'));
  await page.getByRole('link', { name: 'ben' }).click();
  await page.waitForURL(/users\/ben/);
  await shows(page, page.getByRole('heading', { name: 'ben is offline, and a login was refused' }));
  await shows(page, page.getByText('Wrong token'));
});

test('a ban disconnects, refuses the next login, and is lifted', async (t) => {
  await token('carla', 0, 'c');
  const carla = await client(t, 'carla', 'c', 0);
  const page = await visit(t, node, '/web/users/carla', { zh: true });
  await page.getByRole('link', { name: '封禁…' }).click();
  await page.getByRole('dialog').getByRole('button', { name: '封禁' }).click();
  await page.getByRole('heading', { name: 'carla 已被封禁' }).waitFor();
  await until(() => !carla.open, 'carla is disconnected');
  assert.match((await client(t, 'carla', 'c', 0)).answer, /"code":19/);
  await page.getByRole('link', { name: '解除封禁…' }).click();
  await page.getByRole('dialog').getByRole('button', { name: '解除封禁' }).click();
  await page.getByText('carla 可重新登录。').waitFor();
  assert.match((await client(t, 'carla', 'c', 0)).answer, /"reasonCode":1/);
});

test('bans and mutes are listed with reason and end, and end by themselves', async (t) => {
  await token('finn', 1, 'f');
  const finn = await client(t, 'finn', 'f');
  const page = await visit(t, node, '/web/users/finn?ask=ban', { script: false });
  const dialog = page.getByRole('dialog');
  await dialog.getByLabel('Duration').selectOption('24 hours');
  await dialog.getByLabel('Reason').fill('spam <b>');
  await dialog.getByRole('button', { name: 'Ban' }).click();
  await shows(page, page.getByText(/banned until .* UTC, 2[34] h left, reason: spam <b> \(by ann\)/));
  await until(() => !finn.open, 'finn is disconnected');
  await token('fay', 1, 'f');
  await node.call('/channel/info', { channel_id: 'fred', channel_type: 1, ban: 1 });
  // Long enough for a login on a busy machine.
  const seconds = 20;
  await node.call('/user/mute', { uid: 'fay', seconds, reason: 'too loud' });
  await node.call('/user/ban', { uid: 'fay', seconds });
  const begun = Date.now();
  assert.match((await client(t, 'fay', 'f')).answer, /"code":19/);
  await page.goto(`http://${node.manager}/web/users?view=barred`);
  const line = (name) => page.getByRole('listitem').filter({ hasText: name });
  await shows(page, line('finn').getByText('spam <b>'));
  await shows(page, line('fred').getByText('banned indefinitely'));
  // Without anybody's doing, and at the first attempt behind the end.
  await until(() => Date.now() > begun + seconds * 1000 + 500, 'the ban of fay is over');
  assert.match((await client(t, 'fay', 'f')).answer, /"reasonCode":1/);
  await page.reload();
  assert.equal(await line('fay').count(), 0);
  assert.deepEqual((await node.call('/user/bans')).bans.map((ban) => ban.uid).filter((uid) => /^f/.test(uid)).sort(), ['finn', 'fred']);
  await line('finn').getByRole('link', { name: 'Lift…' }).click();
  await page.getByRole('dialog').getByRole('button', { name: 'Unban' }).click();
  await page.getByText('finn may log in again.').waitFor();
  assert.match((await client(t, 'finn', 'f')).answer, /"reasonCode":1/);
  await readableEverywhere(t, node, '/web/users?view=barred');
});

test('a message is written to a user', async (t) => {
  const page = await visit(t, node, '/web/users/dora');
  await page.getByRole('link', { name: 'Send a message…' }).click();
  await page.getByLabel('Text').fill('Good morning');
  await page.getByRole('button', { name: 'Send' }).click();
  await page.getByText('The message to dora was sent.').waitFor();
  const { messages } = await node.call('/channel/messagesync', { login_uid: 'dora', channel_id: '____system', channel_type: 1, limit: 1 });
  assert.equal(Buffer.from(messages[0].payload, 'base64').toString(), '{"content":"Good morning","type":1}');
});

test('the search field goes to what has the name, and lists what begins with it', async (t) => {
  for (const uid of ['emre', 'emily']) await token(uid, 1, 't');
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

test('nothing found says how users are found', async (t) => {
  const page = await visit(t, node, '/web/users?q=zoe');
  await page.getByRole('heading', { name: 'No user begins with “zoe”' }).waitFor();
  await page.getByRole('link', { name: '中文' }).click();
  await page.getByRole('heading', { name: '没有以 “zoe” 开头的用户' }).waitFor();
});

test('names that look alike are told apart, and each has a page', async (t) => {
  const page = await visit(t, node, '/web/users');
  for (const [uid, seen] of [['user\u202Eevil', 'user⟨202E⟩evil'], ['  spaced', '␣␣spaced'], ['..', '..'], ['.', '.']]) {
    await token(uid, 1, 't');
    await client(t, uid, 't');
    await page.goto(`http://${node.manager}/web/users`);
    await page.getByTitle(seen, { exact: true }).click();
    await page.locator('h1', { hasText: seen }).waitFor();
    await page.getByRole('link', { name: 'Ban…' }).click();
    await page.getByRole('dialog').getByRole('button', { name: 'Ban' }).click();
    await page.getByRole('heading', { name: 'is banned' }).waitFor();
    assert.match((await client(t, uid, 't')).answer, /"code":19/, seen);
  }
});

test('hostile names are text, and the pages can be read by everybody', async (t) => {
  const names = HOSTILE.filter((name) => !/[@#&]/.test(name));
  for (const name of names) {
    await token(name, 1, 't');
    await client(t, name, 't');
  }
  const page = await visit(t, node, '/web/users');
  await readable(page);
  for (const name of names) {
    await page.goto(`http://${node.manager}/web/users`);
    await page.getByTitle(name, { exact: true }).click();
    await page.locator('h1', { hasText: name }).waitFor();
    await readable(page, name);
    assert.notEqual(await page.title(), 'taken');
  }
  for (const path of ['/web/users', '/web/users?view=connections', '/web/users?view=refused', '/web/users/ben', `/web/users/${encodeURIComponent(names[4])}?ask=kick`]) {
    await readableEverywhere(t, node, path);
  }
});
