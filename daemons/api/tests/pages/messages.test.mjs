// The page of one message with its trace, and the searches for messages.
import assert from 'node:assert/strict';
import { readFileSync, readdirSync } from 'node:fs';
import { connect } from 'node:net';
import { join } from 'node:path';
import { after, before, test } from 'node:test';
import { HOSTILE_NAMES, Node, closeBrowser, checkAccessibility, checkAllLayouts, reloadUntilVisible, until, visit } from './browser.mjs';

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
  const response = await fetch(`http://${node.api}/message/send`, { method: 'POST', body: JSON.stringify(body) });
  const text = await response.text();
  assert.ok(response.ok, text);
  return /"message_id":(\d+)/.exec(text)[1];
}

test('a recent message shows its trace', async (t) => {
  const page = await visit(t, node, '/web/cluster');
  const id = await send('ann', 'one');
  await page.goto(`http://${node.manager}/web/messages/${id}`);
  await reloadUntilVisible(page, page.getByRole('heading', { name: /^Stored after/ }));
  await until(async () => {
    await page.reload();
    const trace = await page.locator('.way').allTextContents();
    return ['accepted from a backend', 'on disk', 'receivers: 2'].every((step) => trace.some((line) => line.includes(step)));
  }, 'all steps');
  await checkAccessibility(page);
  await page.getByRole('link', { name: 'team' }).waitFor();
  await checkAllLayouts(t, node, `/web/messages/${id}`);
});

test('a message without a trace shows its position in the log', async (t) => {
  const id = await send('ann', 'two');
  for (const daemon of ['api', 'worker', 'cluster']) await node.wkctl('restart', daemon);
  const page = await visit(t, node, `/web/messages/${id}`);
  await reloadUntilVisible(page, page.getByRole('heading', { name: /^Message \d+ of team is stored$/ }));
});

test('a refused message shows its sender, channel and reason', async (t) => {
  const token = await node.issueToken('carla');
  const [host, port] = node.tcp.split(':'), socket = connect(Number(port), host);
  t.after(() => socket.destroy());
  let received = '';
  socket.on('data', (data) => { received += data; });
  const request = (method, id, params) => socket.write(JSON.stringify({ jsonrpc: '2.0', method, id, params }));
  request('connect', '1', { uid: 'carla', token, deviceId: 'd', deviceFlag: 1, clientTimestamp: Date.now() });
  await until(() => received.includes('"id":"1"'), 'carla is connected');
  request('send', '2', { clientMsgNo: 'no', channelId: 'team', channelType: 2, payload: 'aGk=' });
  const id = await until(() => /"messageId":"?(\d+)/.exec(received)?.[1], 'the answer');
  const page = await visit(t, node, `/web/messages/${id}`, { expectedErrors: /404/ });
  await reloadUntilVisible(page, page.getByRole('heading', { name: 'Refused: carla is not a member of team' }));
  assert.ok(!(await page.locator('main').innerText()).includes('backend'));
  assert.equal(await page.locator('dd').getByRole('link', { name: 'carla' }).getAttribute('href'), '/web/users/carla');
  await checkAccessibility(page);

  // The number that the app gave it leads there, too, and so does the list of what was refused lately.
  await page.goto(`http://${node.manager}/web/messages/no`);
  await page.getByRole('heading', { name: 'Refused: carla is not a member of team' }).waitFor();
  await page.goto(`http://${node.manager}/web/messages`);
  await page.getByRole('link', { name: 'refused: carla is not a member of team' }).click();
  await page.getByRole('button', { name: 'Add carla to team' }).click();
  await page.getByText('team: 1 added.').waitFor();
  received = '';
  request('send', '3', { clientMsgNo: 'yes', channelId: 'team', channelType: 2, payload: 'aGk=' });
  await until(() => /"reasonCode":1\b/.test(received), 'carla may write');
});

test('a message lists its receivers and readers, and can be deleted', async (t) => {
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
  await checkAllLayouts(t, node, new URL(page.url()).pathname + new URL(page.url()).search);

  await page.getByRole('link', { name: 'Delete this message…' }).click();
  await checkAccessibility(page);
  await page.getByRole('button', { name: 'Delete message' }).click();
  await page.getByText('The message of ann was deleted.').waitFor();
  // Its author is one click away.
  await page.getByRole('status').getByRole('link', { name: 'Mute…' }).click();
  await page.getByRole('heading', { name: 'Mute ann?' }).waitFor();
  await page.goto(`http://${node.manager}/web/ledger?q=${id}`);
  await page.getByRole('row', { name: /deleted message \d+ of ann in team/ }).waitFor();
  await checkAllLayouts(t, node, '/web/messages?from=ann');
});

test('an edit is marked, and an operator can recall the message', async (t) => {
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
  await checkAccessibility(page, 'a recalled message');
});

test('each search field filters, also on its own', async (t) => {
  await send('ann', 'four');
  await node.sendText('ann', 'ben', 1, 'hello');
  // The browser says of a field that it cannot show what is no time.
  const page = await visit(t, node, '/web/messages', { expectedErrors: /does not conform/ });
  const search = async (fields) => {
    await page.goto(`http://${node.manager}/web/messages`);
    for (const [name, value] of Object.entries(fields)) await page.fill(`main [name="${name}"]`, value);
    await page.getByRole('button', { name: 'Find', exact: true }).click();
    await page.waitForURL(/\?/);
    return new Set(await page.locator('#main .list li .muted').evaluateAll((elements) => elements.map((element) => element.textContent.match(/ to (\S+)/)[1])));
  };
  assert.deepEqual(await search({ channel: 'team' }), new Set(['team']));
  for (const fields of [{ channel: 'ben ann' }, { from: 'ann', channel: 'ben' }]) {
    assert.deepEqual(await search(fields), new Set(['ben']), JSON.stringify(fields));
  }
  assert.deepEqual(await search({ channel: 'nowhere' }), new Set());
  await page.getByRole('heading', { name: 'No matching messages' }).waitFor();
  await page.goto(`http://${node.manager}/web/messages?until=yesterday`);
  await page.getByRole('heading', { name: '“yesterday” is not a valid date and time' }).waitFor();
});

test('messages with hostile names are found and escaped', async (t) => {
  const page = await visit(t, node, '/web/cluster', { expectedErrors: /404/ });
  for (const name of HOSTILE_NAMES) {
    await send(name, name);
    await page.goto(`http://${node.manager}/web/messages/${encodeURIComponent(name)}`);
    await page.locator('dd code', { hasText: name }).waitFor();
    assert.equal(await page.title(), 'Message · WuKongIM');
    await checkAccessibility(page, name);
  }
  await page.goto(`http://${node.manager}/web/messages/12345`);
  await reloadUntilVisible(page, page.getByRole('heading', { name: 'There is no message 12345' }));
});

test('a text is found with any filter, highlighted as text, and continued', async (t) => {
  for (let n = 0; n < 20; n += 1) await node.sendText('ann', 'team', 2, `cafe 发票 ${n}`);
  const hostile = `${HOSTILE_NAMES[1]} Café 的发票 ${'long'.repeat(40)}`;
  await node.sendText('ben', 'carla', 1, hostile);
  const page = await visit(t, node, '/web/messages', { width: 390, expectedErrors: /400/ }), hits = page.locator('.excerpt');
  const search = async (fields) => {
    await page.goto(`http://${node.manager}/web/messages`);
    for (const [name, value] of Object.entries({ text: 'CAFE 发票', ...fields })) await page.fill(`main [name="${name}"]`, value);
    await page.getByRole('button', { name: 'Find', exact: true }).click();
    await page.waitForURL(/text=/);
    return hits.allTextContents();
  };
  const first = await search({});
  await page.getByText('Searched back to').waitFor();
  await page.getByRole('link', { name: 'Continue searching' }).click();
  await page.waitForURL(/cursor=/);
  assert.deepEqual([first.length, new Set([...first, ...await hits.allTextContents()]).size], [20, 21]);

  assert.deepEqual(await search({ until: '2020-01-01T00:00' }), []);
  assert.deepEqual(await search({ channel: 'nowhere' }), []);
  assert.deepEqual(await search({ number: 'none' }), []);
  assert.deepEqual(await search({ channel: 'team', text: 'cafe 17' }), ['cafe 发票 17']);
  await search({ text: '字'.repeat(342) });
  await page.getByText('at most 1024 bytes').waitFor();
  for (const fields of [{ from: 'ben' }, { channel: 'carla ben' }]) assert.deepEqual(await search(fields), [hostile]);
  assert.deepEqual(await page.locator('mark').allTextContents(), ['Café', '发票']);
  await page.goto(`http://${node.manager}/web/find?q=longlong`);
  await page.getByRole('link', { name: 'Search message texts for “longlong”' }).click();
  await page.getByText('ben to carla ·').waitFor();
  await checkAccessibility(page);
  await page.getByRole('link', { name: 'message 1 of the channel' }).click();
  await page.locator('dd').getByRole('link', { name: 'ben', exact: true }).waitFor();
});

test('the words of a search are in the audit log, but only for operators who may read texts', async (t) => {
  await node.sendText('ann', 'team', 2, 'the <u>zebra</u> escaped');
  const path = '/web/messages?text=<u>zebra&from=ann', ann = await visit(t, node, '/web/messages');
  const get = async (page, url, headers = {}) => (await page.request.get(`http://${node.manager}${url}`, { headers })).text();
  const searches = async (page, filter) => (await get(page, `/web/ledger.csv?q=${filter}`)).split('\r\n').filter((line) => line.includes('searched'));
  assert.match(await get(ann, path), /escaped/);
  // Neither the polling script nor a link on another site searches.
  await get(ann, `${path}&parts=where`);
  assert.doesNotMatch(await get(ann, path, { 'Sec-Fetch-Site': 'cross-site' }), /escaped/);
  assert.equal((await searches(ann, 'zebra')).length, 1);

  const clerk = await visit(t, node, '/web/messages', { as: 'clerk', zh: true, expectedErrors: /403/ });
  assert.equal(await clerk.locator('[name="text"]').count(), 0);
  const refusal = await clerk.goto(`http://${node.manager}${path}`);
  await clerk.getByText('您的账号无权搜索消息内容').waitFor();
  assert.deepEqual([refusal.status(), (await refusal.text()).includes('escaped')], [403, false]);
  assert.deepEqual(await searches(clerk, 'zebra'), []);
  assert.match((await searches(clerk, 'clerk')).join(), /"searched message texts, sender: ann"/);
  for (const url of ['/web/ledger', '/web/ledger.csv']) assert.doesNotMatch(await get(clerk, url), /zebra/);

  await ann.goto(`http://${node.manager}/web/ledger?q=zebra`);
  assert.equal(await ann.getByRole('row', { name: 'searched message texts for “<u>zebra”, sender: ann' }).count(), 2);
  const logs = readdirSync(node.folder, { recursive: true, encoding: 'utf8' }).filter((name) => /^out$|^logs\/.*\.log$/.test(name));
  assert.ok(logs.some((name) => name.includes('api')), logs.join());
  for (const name of logs) assert.ok(!readFileSync(join(node.folder, name)).includes('zebra'), name);
});
