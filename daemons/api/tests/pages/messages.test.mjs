// The page of one message: its way through the node, and how it is found.
import assert from 'node:assert/strict';
import { connect } from 'node:net';
import { after, before, test } from 'node:test';
import { HOSTILE, Node, closeBrowser, readable, readableEverywhere, shows, until, visit } from './browser.mjs';

/** @type {Node} */
let node;
before(async () => {
  node = await Node.start('trace: {messages: true}');
  await node.call('/channel', { channel_id: 'team', channel_type: 2, subscribers: ['ann', 'ben'] });
});
after(async () => { await closeBrowser(); await node?.stop(); });

/** Sends a message and answers with its id, which is too long for a number of JavaScript. */
async function send(from_uid, client_msg_no) {
  const body = { from_uid, client_msg_no, channel_id: 'team', channel_type: 2, payload: 'aGk=' };
  const answer = await fetch(`http://${node.api}/message/send`, { method: 'POST', body: JSON.stringify(body) });
  const text = await answer.text();
  assert.ok(answer.ok, text);
  return /"message_id":(\d+)/.exec(text)[1];
}

test('a message that was just sent shows its way, step by step', async (t) => {
  const page = await visit(t, node, '/web/cluster');
  const id = await send('ann', 'one');
  await page.goto(`http://${node.manager}/web/messages/${id}`);
  await shows(page, page.getByRole('heading', { name: /^Stored after/ }));
  await until(async () => {
    await page.reload();
    const way = await page.locator('.way').allTextContents();
    return ['accepted from a backend', 'on disk', 'receivers: 2'].every((step) => way.some((line) => line.includes(step)));
  }, 'all steps');
  await readable(page);
  await page.getByRole('link', { name: 'team' }).waitFor();
  await readableEverywhere(t, node, `/web/messages/${id}`);
});

test('a message that nobody remembers has its place in the log', async (t) => {
  const id = await send('ann', 'two');
  for (const daemon of ['api', 'worker', 'cluster']) await node.wkctl('restart', daemon);
  const page = await visit(t, node, `/web/messages/${id}`);
  await shows(page, page.getByRole('heading', { name: /^Message \d+ of team is stored$/ }));
});

test('a refused message says who wrote it, where, and why it was refused', async (t) => {
  const [host, port] = node.tcp.split(':'), socket = connect(Number(port), host);
  t.after(() => socket.destroy());
  let heard = '';
  socket.on('data', (data) => { heard += data; });
  const ask = (method, id, params) => socket.write(JSON.stringify({ jsonrpc: '2.0', method, id, params }));
  ask('connect', '1', { uid: 'carla', token: 't', deviceId: 'd', deviceFlag: 1, clientTimestamp: Date.now() });
  await until(() => heard.includes('"id":"1"'), 'carla is connected');
  ask('send', '2', { clientMsgNo: 'no', channelId: 'team', channelType: 2, payload: 'aGk=' });
  const id = await until(() => /"messageId":"?(\d+)/.exec(heard)?.[1], 'the answer');
  const page = await visit(t, node, `/web/messages/${id}`, { expects: /404/ });
  await shows(page, page.getByRole('heading', { name: 'Refused: carla is not a member of team' }));
  assert.ok(!(await page.locator('main').innerText()).includes('backend'));
  assert.equal(await page.locator('dd').getByRole('link', { name: 'carla' }).getAttribute('href'), '/web/users/carla');
  await readable(page);

  // The number that the app gave it leads there, too, and so does the list of what was refused lately.
  await page.goto(`http://${node.manager}/web/messages/no`);
  await page.getByRole('heading', { name: 'Refused: carla is not a member of team' }).waitFor();
  await page.goto(`http://${node.manager}/web/messages`);
  await page.getByRole('link', { name: 'refused: carla is not a member of team' }).click();
  await page.getByRole('button', { name: 'Add carla to team' }).click();
  await page.getByText('team: 1 added.').waitFor();
  heard = '';
  ask('send', '3', { clientMsgNo: 'yes', channelId: 'team', channelType: 2, payload: 'aGk=' });
  await until(() => /"reasonCode":1\b/.test(heard), 'carla may write');
});

test('a message says who has it and who has read it, and can be deleted', async (t) => {
  const id = await send('ann', 'three');
  const page = await visit(t, node, '/web/messages');
  await page.fill('main [name="from"]', 'ann');
  await page.getByRole('button', { name: 'Find', exact: true }).click();
  await page.getByRole('heading', { name: 'Messages from ann' }).waitFor();
  await page.getByRole('link', { name: /^message \d+ of the channel/ }).first().click();
  await page.locator('dd code', { hasText: id }).waitFor();
  const ben = page.locator('li', { has: page.getByRole('link', { name: 'ben' }) });
  await ben.getByText('offline, gets it when back online').waitFor();
  await page.getByText('No webhook subscribes to messages').waitFor();
  await node.call('/conversations/clearUnread', { uid: 'ben', channel_id: 'team', channel_type: 2 });
  await ben.getByText('read', { exact: true }).waitFor();
  await readableEverywhere(t, node, new URL(page.url()).pathname + new URL(page.url()).search);

  await page.getByRole('link', { name: 'Delete this message…' }).click();
  await readable(page);
  await page.getByRole('button', { name: 'Delete message' }).click();
  await page.getByText('The message of ann was deleted.').waitFor();
  // Its author is one click away.
  await page.getByRole('status').getByRole('link', { name: 'Mute…' }).click();
  await page.getByRole('heading', { name: 'Mute ann?' }).waitFor();
  await page.goto(`http://${node.manager}/web/ledger?q=${id}`);
  await page.getByRole('row', { name: /deleted message \d+ of ann in team/ }).waitFor();
  await readableEverywhere(t, node, '/web/messages?from=ann');
});

test('an edit has a mark, and an operator can recall the message', async (t) => {
  const id = await send('ann', 'rude');
  const payload = btoa(JSON.stringify({ type: 1, content: 'harmless' }));
  await node.call('/message/update', { channel_id: 'team', channel_type: 2, message_id: id, expected_version: '0', payload });
  const page = await visit(t, node, `/web/messages/${id}?channel=team&type=2`);
  await page.getByText('edited by the backend').waitFor();
  await page.getByRole('link', { name: 'Recall…' }).click();
  await page.getByRole('button', { name: 'Recall message' }).click();
  await page.getByText('recalled by moderator').waitFor();
  const { messages } = await node.call('/messages', { channel_id: 'team', channel_type: 2, client_msg_nos: ['rude'] });
  assert.equal(JSON.parse(atob(messages[0].payload)).revoker, 'moderator');
  await page.goto(`http://${node.manager}/web/channels/2/team`);
  await page.locator('.said .tag', { hasText: 'recalled by moderator' }).waitFor();
  await readable(page, 'a recalled message');
});

test('a search heeds each of its fields, alone too', async (t) => {
  await send('ann', 'four');
  await node.message('ann', 'ben', 1, 'hello');
  // The browser says of a field that it cannot show what is no time.
  const page = await visit(t, node, '/web/messages', { expects: /does not conform/ });
  const found = async (fields) => {
    await page.goto(`http://${node.manager}/web/messages`);
    for (const [name, value] of Object.entries(fields)) await page.fill(`main [name="${name}"]`, value);
    await page.getByRole('button', { name: 'Find', exact: true }).click();
    await page.waitForURL(/\?/);
    return new Set(await page.locator('#main .list li .muted').evaluateAll((all) => all.map((one) => one.textContent.match(/ to (\S+)/)[1])));
  };
  assert.deepEqual(await found({ channel: 'team' }), new Set(['team']));
  for (const fields of [{ channel: 'ben ann' }, { from: 'ann', channel: 'ben' }]) {
    const chat = [...await found(fields)];
    assert.ok(chat.length === 1 && /^(ann@ben|ben@ann)$/.test(chat[0]), `${JSON.stringify(fields)}: ${chat}`);
  }
  assert.deepEqual(await found({ channel: 'nowhere' }), new Set());
  await page.getByRole('heading', { name: 'No matching messages' }).waitFor();
  await page.goto(`http://${node.manager}/web/messages?until=yesterday`);
  await page.getByRole('heading', { name: '“yesterday” is not a valid date and time' }).waitFor();
});

test('names of any kind find their message, and stay text', async (t) => {
  const page = await visit(t, node, '/web/cluster', { expects: /404/ });
  for (const name of HOSTILE) {
    await send(name, name);
    await page.goto(`http://${node.manager}/web/messages/${encodeURIComponent(name)}`);
    await page.locator('dd code', { hasText: name }).waitFor();
    assert.equal(await page.title(), 'Message · WuKongIM');
    await readable(page, name);
  }
  await page.goto(`http://${node.manager}/web/messages/12345`);
  await shows(page, page.getByRole('heading', { name: 'There is no message 12345' }));
});
