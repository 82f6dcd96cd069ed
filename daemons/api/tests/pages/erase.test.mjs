// Erasing a user by the dialog or the API: what is deleted, what is retained, and the report.
import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { connect } from 'node:net';
import { after, before, test } from 'node:test';
import { Node, closeBrowser, checkAllLayouts, until, visit } from './browser.mjs';

/** @type {Node} */
let node;
before(async () => { node = await Node.start(); });
after(async () => { await closeBrowser(); await node?.stop(); });

/** Texts in a channel, as `uid` sees it. */
async function texts(uid, channel_id, channel_type) {
  const { messages } = await node.call('/channel/messagesync', { login_uid: uid, channel_id, channel_type, limit: 100 });
  return messages.map((message) => JSON.parse(Buffer.from(message.payload, 'base64').toString()).content);
}

/** Waits until a user is erased, and returns the report. */
const waitForErasure = (uid) => until(async () => {
  const report = await node.call(`/user/erase?uid=${uid}`);
  return report.done && report;
}, `${uid} is erased`);

/** Erases a person. The first answer comes after some seconds, also when there is more to do. */
async function erase(uid) {
  await node.call('/user/erase', { uid });
  return waitForErasure(uid);
}

/** Creates data of every kind for a user, and for another one whose name is nearly the same. */
async function seedUser(uid) {
  await node.call('/user/token', { uid, device_flag: 1, token: 't', device_level: 0 });
  await node.call('/channel', { channel_id: 'team', channel_type: 2, subscribers: [uid, `${uid}2`, 'bob'] });
  await node.call('/channel', { channel_id: 'other', channel_type: 2 });
  await node.call('/channel/blacklist_add', { channel_id: 'other', channel_type: 2, uids: [uid] });
  await node.call('/user/token', { uid: 'bob', device_flag: 1, token: 't', device_level: 0 });
  await node.call('/channel/blacklist_add', { channel_id: 'bob', channel_type: 1, uids: [`${uid}2`, uid] });
  await node.call('/channel/blacklist_remove', { channel_id: 'bob', channel_type: 1, uids: [`${uid}2`] });
  for (const [from, to, type] of [[uid, 'team', 2], [`${uid}2`, 'team', 2], ['bob', 'team', 2], ['bob', uid, 1]]) await node.sendText(from, to, type, `of ${from}`);
}

test('erasing a user keeps the data of others', async (t) => {
  await seedUser('ann');
  const page = await visit(t, node, '/web/users/ann', { script: false });
  await page.getByRole('link', { name: 'Erase…' }).click();
  const dialog = page.getByRole('dialog');
  await dialog.getByLabel('To confirm').fill('ann2');
  await dialog.getByRole('button', { name: 'Erase' }).click();
  await page.getByText('the name does not match').waitFor();
  await dialog.getByLabel('To confirm').fill('ann');
  await dialog.getByRole('button', { name: 'Erase' }).click();
  await until(async () => await page.getByRole('heading', { name: 'ann is erased' }).isVisible() || !await page.reload(), 'ann is erased');
  await page.getByText('Messages: 1, in channels: 1').waitFor();
  await page.getByText(/Entries in member lists.*: 1$/).waitFor();
  await page.getByText(/The name on deny lists/).waitFor();
  for (const channel of ['other/2', 'bob/1']) assert.deepEqual(await node.call(`/cluster/channels/${channel}/denylist`), ['ann']);
  await page.getByText(/Every backup from before .* UTC/).waitFor();
  const [file] = await Promise.all([page.waitForEvent('download'), page.getByRole('link', { name: 'Save the report' }).click()]);
  assert.match(readFileSync(await file.path(), 'utf8'), /Erased: ann, node 7\r\n.*Retained data/s);
  assert.deepEqual(await texts('bob', 'team', 2), ['of ann2', 'of bob']);
  assert.deepEqual(await texts('bob', 'ann', 1), ['of bob']);
  assert.deepEqual(await node.call('/conversation/sync', { uid: 'ann', msg_count: 1 }), []);
  await page.goto(`http://${node.manager}/web/users/ann`);
  await page.getByRole('link', { name: 'see the report' }).click();
  await page.getByRole('heading', { name: 'ann is erased' }).waitFor();
  for (const path of ['/web/users/ann/erased', '/web/users/ann?ask=erase']) await checkAllLayouts(t, node, path);
});

test('an erasure resumes after the api is killed', async () => {
  await seedUser('eve');
  const api = async () => JSON.parse(await node.wkctl('status', '-o', 'json')).instances.find((instance) => instance.name === 'api@0');
  const { pid } = await api();
  // Whether this has an answer depends on which of the two is faster.
  const request = fetch(`http://${node.api}/user/erase`, { method: 'POST', body: '{"uid":"eve"}' }).catch(() => null);
  await until(async () => (await node.call('/user/erase?uid=eve')).asked, 'it has begun');
  process.kill(pid, 'SIGKILL');
  await request;
  const report = await waitForErasure('eve');
  assert.ok(report.interrupted || report.messages === 1, JSON.stringify(report));
  assert.deepEqual(await texts('bob', 'team', 2), ['of ann2', 'of bob', 'of eve2', 'of bob']);
  // Once more finds nothing else.
  const repeated = await erase('eve');
  assert.deepEqual([repeated.messages, repeated.lists], [report.messages, report.lists]);
});

test('messages sent during an erasure are erased too', async (t) => {
  await seedUser('max');
  const [host, port] = node.tcp.split(':');
  const socket = connect(Number(port), host);
  t.after(() => socket.destroy());
  const state = { received: '', open: true };
  socket.on('data', (data) => { state.received += data; });
  socket.on('error', () => {});
  socket.on('close', () => { state.open = false; });
  const send = (method, params) => socket.write(JSON.stringify({ method, id: '1', params }));
  send('connect', { uid: 'max', token: 't', deviceId: 'd', deviceFlag: 1 });
  await until(() => state.received.includes('reasonCode'), 'max is there');
  const payload = Buffer.from('{"type":1,"content":"late"}').toString('base64');
  const writing = setInterval(() => { if (state.open) send('send', { channelId: 'team', channelType: 2, header: {}, payload }); }, 2);
  t.after(() => clearInterval(writing));
  await until(() => state.received.includes('messageSeq'), 'max has written');
  const report = await erase('max');
  assert.ok(report.messages > 1 && !report.barred, JSON.stringify(report));
  assert.ok(!state.open);
  assert.ok(!(await texts('bob', 'team', 2)).includes('late'));
  assert.deepEqual((await node.call('/user/bans')).bans, [], 'the name is free again');
});
