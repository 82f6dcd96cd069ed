// The chat demo: what a visitor sees, and what he is promised when parts of the server die.
import assert from 'node:assert/strict';
import { createServer as createTlsServer } from 'node:tls';
import { connect, createServer } from 'node:net';
import { execFileSync, spawn } from 'node:child_process';
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { after, before, test } from 'node:test';
import { Node, closeBrowser, waitForCount, openPage, checkKeyboardAccess, checkAccessibility, saveScreenshot, until, visit } from './browser.mjs';

/** @type {Node} */
let node;
before(async () => { node = await Node.start('\ndemo:\n  kill: true\n'); });
after(async () => { await closeBrowser(); await node?.stop(); });

const panel = (page, who) => page.locator(`.client[data-user="${who}"]`);

/** A visitor whose two people have said what they say at first, and read it where both are seen. */
async function openDemo(t, options = {}, address = `http://${node.demo}/chatdemo`) {
  const page = await openPage(t, { allowedHosts: [node.ws], ...options });
  await page.goto(address);
  await page.locator('.client[data-user="ben"] .convs :nth-child(2) .count:text-is("1")').waitFor({ state: 'attached' });
  if (await panel(page, 'ben').isVisible()) for (const who of ['ann', 'ben']) await panel(page, who).locator('.told').getByText(/^(read|已读)$/).waitFor();
  return page;
}

async function write(page, who, text) {
  await panel(page, who).locator('form input').fill(text);
  await panel(page, who).locator('form input').press('Enter');
}

/** Waits until the texts of the open conversation that match are these, in their order. */
async function expectMessages(page, who, pattern, texts) {
  const all = async () => (await panel(page, who).locator('.say p').allTextContents()).filter((text) => pattern.test(text));
  // Told with all of them when they never are.
  await until(async () => (await all()).join('\n') === texts.join('\n')).catch(() => {});
  assert.deepEqual(await all(), texts, who);
}

/** The instance of a part, as the supervisor sees it. */
const instance = async (name) => JSON.parse(await node.wkctl('status', '-o', 'json')).instances.find((candidate) => candidate.name === `${name}@0`);

/** Waits until another process is there for this one, and ready. */
const waitForReplacement = ({ name, pid }) => until(async () => {
  const now = await instance(name.replace('@0', ''));
  return now.pid !== pid && now.state === 'ready';
}, `the next ${name}`);

/** The port of a server that brings its connections to the demo, and nowhere else. */
async function startProxy(t, host, createListener) {
  const server = createListener((socket) => {
    const inner = connect(Number(node.demo.split(':')[1]), '127.0.0.1');
    socket.pipe(inner).pipe(socket);
    for (const end of [socket, inner]) end.on('error', () => { socket.destroy(); inner.destroy(); });
  });
  await new Promise((resolve) => server.listen(0, host, () => resolve(undefined)));
  t.after(() => server.close());
  return server.address().port;
}

/** The demo's key, and the ids of its users and group. */
async function session(page) {
  const { session: id, key } = JSON.parse(await page.evaluate(() => sessionStorage.getItem('demo.session')));
  return { key, ann: `demo-ann-${id}`, ben: `demo-ben-${id}`, team: `demo-team-${id}` };
}

/** The chat of Ann and Ben as the server stores it, with the payloads as text. */
async function history(page) {
  const { ann, ben } = await session(page);
  const { messages } = await node.call('/channel/messagesync', { login_uid: ann, channel_id: ben, channel_type: 1, limit: 100 });
  return messages.map((message) => ({ ...message, payload: Buffer.from(message.payload, 'base64').toString() }));
}

const parseSeconds = async (line) => Number.parseFloat((await line.textContent()).replace(/[^\d.]*(?=\d)/, ''));
const textPayload = (content) => Buffer.from(JSON.stringify({ type: 1, content })).toString('base64');

const disconnectCount = (page) => page.locator('.zero .figure').textContent();

test('a conversation orders early, duplicate and late messages', async () => {
  const { Conversation } = await import(new URL('../../assets/demo/conversation.js', import.meta.url).href);
  const conversation = new Conversation('ann'), text = (seq, from, content) => ({ seq, no: `n${seq}`, from, payload: { type: 1, content } });
  for (const message of [text(2, 'ben', 'b'), text(4, 'ben', 'd'), text(1, 'ben', 'a'), text(2, 'ben', 'b')]) conversation.add(message);
  assert.deepEqual([conversation.completeSeq, conversation.hasGap, conversation.unread], [2, true, 3]);
  conversation.addPending({ no: 'n5', from: 'ann', payload: { type: 1, content: 'waits' } });
  assert.deepEqual(conversation.lines.map((line) => line.text), ['a', 'b', 'd', 'waits']);
  conversation.markComplete(3);
  assert.deepEqual([conversation.completeSeq, conversation.hasGap], [4, false]);
  // A user who answers has read.
  conversation.add(text(5, 'ann', 'e'));
  assert.deepEqual([conversation.unread, conversation.lines.length], [0, 4]);
  // The newest version wins, also if it comes before an older one, or before the message.
  for (const [seq, version, content] of [[1, 2, 'A2'], [1, 1, 'A1'], [6, 1, 'F']]) conversation.edit({ ...text(seq, 'ben', content), version });
  conversation.edit({ ...text(2, 'ben'), version: 1, payload: { type: 1999 } });
  conversation.add(text(6, 'ben', 'f'));
  assert.deepEqual(conversation.lines.map((line) => line.recalled || line.text), ['A2', true, 'd', 'e', 'F']);
  // A late response does not bring back an expired message.
  conversation.remove(6);
  conversation.add(text(6, 'ben', 'f'));
  assert.deepEqual([conversation.unread, conversation.lines.length], [0, 4]);
});

test('the timeline describes the last message that an outage affected', async () => {
  const { OutageTimeline } = await import(new URL('../../assets/demo/outage-timeline.js', import.meta.url).href);
  const timeline = new OutageTimeline(), events = () => timeline.events().map(({ step, name, ms }) => `${name} ${step} ${ms ?? ''}`.trim());
  const steps = (no, ...times) => ['written', 'stored', 'got'].forEach((step, i) => times[i] && timeline.record(step, no, times[i]));
  steps('a', 1, 2, 3);
  timeline.setState('push', true);
  timeline.setState('push', false, 1);
  assert.equal(timeline.affected, null, 'it had arrived');
  timeline.setState('channel', true);
  timeline.setState('channel', true);
  steps('b', 110);
  // The receiver may hear of a message before its sender, and the page of both before it hears that the part is back.
  steps('b', 0, 170, 160);
  timeline.setState('channel', false, 40);
  const all = ['channel dead 40', 'stored 60', 'got 50'];
  assert.deepEqual(events(), all);
  steps('c', 200, 201, 202);
  assert.deepEqual(events(), all, 'nothing happened to the next one');
  steps('d', 300);
  timeline.setState('user', true);
  assert.deepEqual(events(), ['user dead']);
  timeline.setState('user', false, 9);
  // The page kills a part and writes a moment later: what waited for the part did not arrive before it was back.
  timeline.kill('channel', 400);
  timeline.setState('channel', true, undefined, 405);
  steps('e', 412, 551, 553);
  timeline.setState('channel', false, 150, 560);
  assert.deepEqual(events(), ['channel dead 150', 'written 12', 'stored 151', 'got 153']);
  // Nobody on this page killed it now.
  timeline.setState('channel', true, undefined, 9000);
  steps('f', 9010, 9100, 9100);
  assert.deepEqual(events(), ['channel dead', 'stored 90', 'got 90']);
});

test('two users can chat without any setup', async (t) => {
  const page = await openDemo(t);
  await write(page, 'ann', 'Hello <b>Ben</b>');
  await panel(page, 'ben').getByText('Hello <b>Ben</b>').waitFor();
  await panel(page, 'ann').locator('.told:text-is("read")').waitFor();
  // It is shown for three seconds.
  const typing = panel(page, 'ann').getByText('Ben is typing').waitFor();
  await panel(page, 'ben').locator('form input').pressSequentially('So');
  await typing;
});

test('edits, likes and recalls reach both sides and survive a reload', async (t) => {
  const page = await openDemo(t);
  await write(page, 'ann', 'Helo');
  await panel(page, 'ben').getByText('Helo').waitFor();
  const [own, theirs] = ['ann', 'ben'].map((who) => panel(page, who).locator('.say').last());
  // Until then its line is drawn again and again, buttons included.
  const settled = () => own.locator('.told:text-is("read")').waitFor();
  await settled();
  await own.getByRole('button', { name: 'Edit' }).click();
  await write(page, 'ann', 'Hello');
  await theirs.getByText('Hello').waitFor();
  await theirs.hover();
  await theirs.getByRole('button', { name: '👍' }).click();
  await own.getByRole('button', { name: '👍 1' }).waitFor();
  await page.reload();
  await own.getByRole('button', { name: '👍 1' }).waitFor();
  await settled();
  await own.getByRole('button', { name: 'Recall' }).click();
  for (const line of [theirs, own]) await line.getByText('Message recalled').waitFor();
  assert.equal(await own.getByRole('button').count(), 0);
  assert.doesNotMatch(JSON.stringify(await history(page)), /Hell?o/, 'the server has dropped the text');
});

test('backend edits reach online and offline users, and the author cannot undo them', async (t) => {
  const page = await openDemo(t, { expectedErrors: /403/ }), { ann, ben } = await session(page);
  const { message_idstr: message_id } = (await history(page)).find(({ payload }) => payload.includes('Half an hour'));
  const edit = (version, text) => node.call('/message/update',
    { login_uid: ann, channel_id: ben, channel_type: 1, message_id, expected_version: version, payload: textPayload(text) });
  await panel(page, 'ben').getByRole('button', { name: 'Go offline' }).click();
  await panel(page, 'ben').getByRole('button', { name: 'Come back' }).waitFor();
  await edit('0', '<i>moderated</i>');
  const own = panel(page, 'ann').locator('.say', { hasText: '<i>moderated</i>' });
  await own.getByText('edited').waitFor();
  await panel(page, 'ben').getByRole('button', { name: 'Come back' }).click();
  await panel(page, 'ben').getByText('<i>moderated</i>').waitFor();
  await own.getByRole('button', { name: 'Recall' }).click();
  await panel(page, 'ann').getByText('Not changed: edited_by_backend').waitFor();
});

test('a visitor cannot access messages of another session', async (t) => {
  const { key } = await session(await openDemo(t)), other = await openDemo(t), { ann, ben } = await session(other);
  const [{ message_idstr: message_id }] = await history(other), theirs = { login_uid: ann, channel_id: ben, channel_type: 1 };
  await node.call('/message/update', { ...theirs, message_id, expected_version: '0', payload: textPayload('private') });
  const post = async (path, body) => (await fetch(`http://${node.demo}/chatdemo/${path}?who=ann&with=assistant&key=${key}`,
    { method: 'POST', body: JSON.stringify({ ...theirs, ...body }) })).json();
  assert.equal((await post('message/update', { message_id, expected_version: '1', payload: textPayload('mine') })).code, 'message_not_found');
  assert.deepEqual((await post('channel/messageupdates', { update_cursor: '0' })).updates, []);
  assert.deepEqual((await post('message/readers', { message_seqs: [1] })).messages, []);
  assert.deepEqual((await post('message/search', { uid: ann, channel_id: '', text: 'private' })).messages, []);
});

test('a search highlights hits as text, continues, and opens an old message', async (t) => {
  const page = await openDemo(t, { width: 390, zh: true }), { ben, team } = await session(page), ann = panel(page, 'ann');
  const hostile = '<img src=x onerror=alert(1)> Café in Łódź 已添加为好友', hits = ann.locator('.found li');
  await node.sendText(ben, team, 2, hostile);
  for (let n = 0; n < 60; n += 1) await node.sendText(ben, team, 2, n % 3 ? 'other' : `cafe lodz 添加 ${n}`);
  // After a reload, the page has only the newest 50 messages of a chat.
  await page.reload();
  await ann.locator('.convs .count:text-is("61")').waitFor();
  await ann.getByRole('searchbox').fill('ＣＡＦＥ “lodz” 添加');
  await ann.getByText('已搜索至').waitFor();
  await ann.getByRole('button', { name: '搜索更早的消息' }).click();
  await ann.getByText('找到 21 条').waitFor();
  assert.match(await hits.last().locator('small').textContent(), /^团队 · 来自 Ben · .*\d\d:\d\d$/);
  assert.deepEqual([await hits.last().locator('bdi').textContent(), await hits.last().locator('mark').allTextContents()], [hostile, ['Café', 'Łódź', '添加']]);
  await checkAccessibility(page);
  await hits.last().click();
  await ann.locator('.say.hit', { hasText: hostile }).waitFor();
  const [line, list] = [await ann.locator('.say.hit').boundingBox(), await ann.locator('.talk').boundingBox()];
  assert.ok(line.y >= list.y && line.y < list.y + list.height, 'the message is in view');
});

test('a search is aborted by the next one, waits after 503, and names its limits', async (t) => {
  const page = await openDemo(t, { expectedErrors: /400|503/ }), ann = panel(page, 'ann'), field = ann.getByRole('searchbox');
  const requestedAt = [];
  // The first request gets no response, and the second one is refused.
  await page.route('**/message/search?*', (route) => {
    requestedAt.push(performance.now());
    if (requestedAt.length === 2) return route.fulfill({ status: 503, json: {}, headers: { 'Retry-After': '1' } });
    return requestedAt.length > 2 ? route.continue() : undefined;
  });
  await field.fill('lunch');
  await until(() => requestedAt.length === 1, 'the first request');
  const aborted = page.waitForEvent('requestfailed', (request) => request.postData()?.includes('lunch'));
  const busy = ann.getByText('The server is busy').waitFor();
  await field.fill('best kind');
  await Promise.all([aborted, busy]);
  await ann.getByText('1 found').waitFor();
  assert.ok(requestedAt[2] - requestedAt[1] > 900, `${requestedAt}`);
  assert.match(await ann.locator('.found li').textContent(), /^Ben · from Ben · .*That is the best kind of release\.$/);
  await field.fill('long '.repeat(300));
  await ann.getByText('This text is too long').waitFor();
  await field.press('Escape');
  await ann.locator('.say', { hasText: 'Half an hour ago' }).waitFor();
});

test('the scenarios show an edit, a recall and the readers of a group', async (t) => {
  const page = await openDemo(t), status = panel(page, 'ann').locator('.told');
  await panel(page, 'ann').getByRole('button', { name: 'Team' }).click();
  await status.getByText('read by 1 of 2').waitFor();
  await page.getByRole('button', { name: 'Edit a message, then recall it' }).click();
  await panel(page, 'ben').getByText('Message recalled').waitFor();
  const { version, payload } = (await history(page)).at(-1);
  assert.deepEqual([version, JSON.parse(payload).type], ['2', 1999]);
  await page.getByRole('button', { name: 'See who has read a message' }).click();
  await panel(page, 'ann').locator('.say', { hasText: 'release notes' }).getByText('read by 2 of 2').waitFor();
  assert.match(await panel(page, 'ben').locator('time').last().textContent(), /^\d\d:\d\d$/);
});

test('the assistant streams its reply', async (t) => {
  const page = await openDemo(t);
  // Lengths of the text that were seen while it grew.
  const growthSteps = page.evaluate(() => new Promise((resolve) => {
    const lengths = new Set(), ann = document.querySelector('.client[data-user="ann"]');
    new MutationObserver(() => {
      const text = ann.querySelector('.caret');
      if (text) lengths.add(text.textContent.length);
      else if (lengths.size) resolve(lengths.size);
    }).observe(ann, { childList: true, subtree: true });
  }));
  await page.getByRole('button', { name: 'Ask the assistant' }).click();
  await panel(page, 'ann').getByText(/no word is lost\.$/).waitFor();
  assert.ok(await growthSteps > 5, `${await growthSteps} steps`);
  await page.reload();
  await panel(page, 'ann').getByRole('button', { name: 'Assistant' }).click();
  await panel(page, 'ann').getByText(/no word is lost\.$/).waitFor();
  await waitForCount(panel(page, 'ann').locator('.caret'), 0);
  assert.equal(await panel(page, 'ann').getByText('edited').count(), 0, 'the end of a stream is no edit');
});

test('messages to an offline user arrive in order and unread', async (t) => {
  const page = await openDemo(t);
  await panel(page, 'ben').getByRole('button', { name: 'Team' }).click();
  await panel(page, 'ben').getByRole('button', { name: 'Go offline' }).click();
  for (let i = 0; i < 50; i += 1) await write(page, 'ann', `message ${i}`);
  await panel(page, 'ann').locator('.told:text-is("stored")').waitFor();
  await panel(page, 'ben').getByRole('button', { name: 'Come back' }).click();
  const unread = panel(page, 'ben').locator('.convs .count:text-is("50")');
  await unread.waitFor();
  await page.reload();
  await panel(page, 'ben').getByRole('button', { name: 'Team' }).waitFor();
  // A reload opens the first conversation: all is read then.
  await panel(page, 'ben').getByText('message 49').waitFor();
  await expectMessages(page, 'ben', /^message/, Array.from({ length: 50 }, (_, i) => `message ${i}`));
  await panel(page, 'ann').locator('.told:text-is("read")').waitFor();
});

test('a message written offline is sent on reconnect, also after a reload', async (t) => {
  const page = await openDemo(t);
  await panel(page, 'ann').getByRole('button', { name: 'Go offline' }).click();
  await write(page, 'ann', 'from a tunnel');
  await panel(page, 'ann').getByText('waits for a connection').waitFor();
  await page.reload();
  await panel(page, 'ben').getByText('from a tunnel').waitFor();
  await expectMessages(page, 'ben', /tunnel/, ['from a tunnel']);
});

test('killing each worker and the cluster daemon loses no message or connection', async (t) => {
  const page = await openDemo(t);
  await panel(page, 'ben').getByRole('button', { name: 'Team' }).click();
  await page.evaluate(() => {
    const forms = ['ann', 'ben'].map((who) => /** @type {HTMLFormElement} */ (document.querySelector(`.client[data-user="${who}"] form`)));
    let number = 0;
    const timer = setInterval(() => {
      for (const form of forms) { form.querySelector('input').value = `m${number}`; form.requestSubmit(); }
      number += 1;
    }, 100);
    Object.assign(globalThis, { written: () => number, stop: () => clearInterval(timer) });
  });
  // Ann writes to Ben, Ben to the team, of which Ann is one: so both have unread messages.
  for (const name of ['worker.user', 'worker.channel', 'worker.push', 'cluster']) {
    const last = await instance(name);
    process.kill(last.pid, 'SIGKILL');
    await waitForReplacement(last);
    const before = await page.evaluate(() => globalThis.written());
    await page.waitForFunction((enough) => globalThis.written() > enough, before + 10);
  }
  const count = await page.evaluate(() => { globalThis.stop(); return globalThis.written(); });
  const all = Array.from({ length: count }, (_, i) => `m${i}`);
  await panel(page, 'ben').locator(`.convs .count:text-is("${count}")`).waitFor();
  await panel(page, 'ann').locator(`.convs .count:text-is("${count}")`).waitFor();
  const { ann, ben } = await session(page);
  const conversations = await node.call('/conversation/sync', { uid: ben, msg_count: 1 });
  assert.equal(conversations.find((conversation) => conversation.channel_id === ann).unread, count, 'the server counts as the page does');
  await panel(page, 'ben').getByRole('button', { name: 'Ann' }).click();
  await panel(page, 'ann').getByRole('button', { name: 'Team' }).click();
  for (const who of ['ann', 'ben']) {
    await panel(page, who).getByText(`m${count - 1}`, { exact: true }).waitFor();
    await expectMessages(page, who, /^m\d+$/, all.slice(-200));
  }
  assert.equal(await disconnectCount(page), '0');
});

test('a visitor kills a worker and sees its downtime', async (t) => {
  const page = await openDemo(t);
  for (let i = 0; i < 6; i += 1) {
    const last = await instance('worker.push');
    await page.getByRole('button', { name: 'Kill worker.push' }).click();
    await waitForReplacement(last);
  }
  await page.locator('.hops li', { hasText: 'worker.push' }).getByText(/^back after/).waitFor();
  // However often: the supervisor does not take it for a crash loop, and waits no longer from kill to kill.
  const events = (await node.wkctl('events', '-o', 'json')).trim().split('\n').map((line) => JSON.parse(line));
  const ends = events.filter(({ instance: name, cause }) => name === 'worker.push@0' && cause === 'signal').map(({ text }) => text);
  assert.ok(ends.length > 3 && ends.every((text) => text.endsWith('next try in 0.0 s')), ends.join('\n'));
  await page.getByRole('button', { name: 'Kill a worker, then write' }).click();
  await panel(page, 'ben').getByText('Written while').waitFor();
  const [dead, written] = await Promise.all(['was dead for', 'written after'].map((step) => parseSeconds(page.locator('.story').getByText(step).locator('span'))));
  assert.ok(dead >= 1 && written < dead, `dead for ${dead} s, written after ${written} s`);
  assert.equal(await disconnectCount(page), '0');
});

test('screenshot: a chat continues after a worker was killed', async (t) => {
  const page = await openDemo(t), size = { width: 1280, height: 760 };
  await page.setViewportSize(size);
  await page.reload();
  await page.getByRole('button', { name: 'Kill worker.channel' }).click();
  await page.locator('.hops li', { hasText: 'worker.channel' }).getByText(/^back after/).waitFor();
  await write(page, 'ann', 'A worker just died. Did you notice?');
  await panel(page, 'ben').getByText('Did you notice?').waitFor();
  await write(page, 'ben', 'Not at all.');
  await panel(page, 'ben').locator('.say', { hasText: 'Not at all.' }).locator('.told:text-is("read")').waitFor();
  assert.equal(await disconnectCount(page), '0');
  await saveScreenshot(page, 'demo', size);
});

test('the timeline shows the delays while a worker is kept down', async (t) => {
  const page = await openDemo(t), timeline = page.locator('.story');
  assert.equal(await timeline.isVisible(), false);
  await page.getByLabel('Leave it dead for 5 s').check();
  await page.getByRole('button', { name: 'Kill a worker, then write' }).click();
  await timeline.getByText('worker.channel is dead').waitFor();
  await panel(page, 'ben').getByText('Written while').waitFor();
  const back = page.locator('.hops li', { hasText: 'worker.channel' }).getByText(/^back after/);
  assert.ok(await parseSeconds(back) >= 4.9, await back.textContent());
  // It was written after the death: both waited for the worker.
  const durations = await Promise.all(['worker.channel was dead for', 'acknowledged after', 'delivered after'].map((step) => parseSeconds(timeline.getByText(step).locator('span'))));
  assert.equal(durations[0], await parseSeconds(back), 'one number for one death');
  assert.ok(durations[1] > 4 && durations[2] > 4, `${durations}`);
  assert.ok(await parseSeconds(timeline.getByText('written after').locator('span')) < durations[1]);
  await checkAccessibility(page);
  assert.equal(await disconnectCount(page), '0');
});

test('an edit made while a worker is down is delivered', async (t) => {
  const page = await openDemo(t);
  await page.getByLabel('Leave it dead for 5 s').check();
  await page.getByRole('button', { name: 'Kill worker.push' }).click();
  await page.locator('.hops li.dead').waitFor();
  await panel(page, 'ann').locator('.say', { hasText: 'Half an hour' }).getByRole('button', { name: 'Edit' }).click();
  await write(page, 'ann', '很长'.repeat(1000));
  await panel(page, 'ben').getByText('很长很长').waitFor();
});

test('the sample code connects as Ann', async (t) => {
  const page = await openDemo(t);
  await page.getByRole('button', { name: 'Use it in your app' }).click();
  await checkAccessibility(page);
  const program = await page.locator('#app pre').textContent();
  assert.equal(program.split('\n').length, 10);
  await (await openPage(t)).evaluate(program);
  await page.getByRole('button', { name: 'Close' }).click();
  await panel(page, 'ben').getByText('Hello from my app').waitFor();
  const child = spawn(process.execPath, ['-e', program], { stdio: ['ignore', 'pipe', 'inherit'] });
  t.after(() => child.kill());
  let output = '';
  child.stdout.on('data', (data) => { output += data; });
  await panel(page, 'ben').getByText('Hello from my app').nth(1).waitFor();
  await write(page, 'ben', '你好');
  await until(() => /^demo-ben-\w+ .*"你好"/m.test(output), 'the text');
});

test('the phone link opens the session as Ben', async (t) => {
  // Browsers find such names on this machine, and the page takes them for those of another one.
  const host = `http://phone.localhost:${node.demo.split(':')[1]}`;
  const page = await openDemo(t, {}, `${host}/chatdemo`);
  await page.getByRole('button', { name: 'Be Ben on your phone' }).click();
  await until(() => page.locator('#phone img').evaluate((image) => /** @type {HTMLImageElement} */ (image).naturalWidth > 100), 'the picture');
  await checkAccessibility(page);
  const { key } = await session(page);
  await page.getByRole('button', { name: 'Close' }).click();

  const phone = await openPage(t, { width: 390 });
  await phone.goto(`${host}/chatdemo/#ben.${key}`);
  await panel(phone, 'ben').getByText('That is the best kind of release').waitFor();
  assert.ok(!phone.url().includes(key) && !await panel(phone, 'ann').isVisible() && !await phone.locator('.who').isVisible());
  await write(phone, 'ben', 'from my phone');
  await panel(page, 'ann').getByText('from my phone').waitFor();
  await checkAccessibility(phone);

  // At the machine itself the page says what is missing.
  const local = await openDemo(t, { width: 390 });
  await local.locator('.who').getByRole('button', { name: 'Server' }).click();
  await local.getByRole('button', { name: 'Be Ben on your phone' }).click();
  await local.getByText('Set demo.addr').waitFor();
  assert.equal(await local.getByText('Point its camera').isVisible(), false, 'there is no picture');
  await local.getByRole('button', { name: 'Close' }).click();
  await local.getByRole('button', { name: 'Ask the assistant' }).click();
  await panel(local, 'ann').getByText('What happened to my message?').waitFor();
});

test('mutes and pins follow on the second device of a user', async (t) => {
  const page = await openDemo(t);
  const { key, ben, team } = await session(page);
  const phonePage = await openPage(t, { width: 390, allowedHosts: [node.ws] });
  await phonePage.goto(`http://${node.demo}/chatdemo/#ben.${key}`);
  const desktop = panel(page, 'ben');
  const phone = panel(phonePage, 'ben');
  const button = (device, name) => device.getByRole('button', { name });
  const firstTab = (device, name) => device.locator('.convs > :first-child', { hasText: name }).waitFor();
  await phone.getByText('That is the best kind of release').waitFor();

  await button(desktop, 'Team').click();
  await button(desktop, 'Pin this chat').click();
  await firstTab(phone, 'Team');
  await button(phone, 'Mute this chat').click();
  await button(phone, 'Team').click();
  await write(page, 'ann', 'muted, but delivered');
  await desktop.locator('.is-muted .count:text-is("1")').waitFor();
  await checkAccessibility(page);
  await checkAccessibility(phonePage);

  await button(phone, 'Go offline').click();
  await button(desktop, 'Pin this chat').click();
  await firstTab(desktop, 'Ann');
  await button(phone, 'Come back').click();
  await firstTab(phone, 'Ann');

  const mutedTeam = phone.locator('.is-muted', { hasText: 'Team' });
  const muteTeam = (time) => node.call('/conversations/settings', { uid: ben, channel_id: team, channel_type: 2, muted_until: time });
  await muteTeam(-1);
  await mutedTeam.waitFor();
  await muteTeam(Math.floor(Date.now() / 1000) + 2);
  await mutedTeam.waitFor({ state: 'detached' });
});

test('reactions follow on the second device of a user', async (t) => {
  const page = await openDemo(t);
  const { key } = await session(page);
  const phone = await openPage(t, { width: 390, allowedHosts: [node.ws] });
  await phone.goto(`http://${node.demo}/chatdemo/#ben.${key}`);
  await write(page, 'ann', 'We won');
  const [ann, ben, benPhone] = [[page, 'ann'], [page, 'ben'], [phone, 'ben']].map(([device, who]) => panel(device, who).locator('.say', { hasText: 'We won' }));
  const chip = (line, name, pressed) => line.getByRole('button', { name, pressed, exact: true });
  const emojiOpacity = () => benPhone.locator('.acts').evaluate((actions) => getComputedStyle(actions).opacity);
  assert.equal(await emojiOpacity(), '0');
  // A tap leaves the focus on the message, and nothing hovers.
  await benPhone.locator('p').click();
  await phone.mouse.move(0, 0);
  assert.equal(await emojiOpacity(), '1');
  const { width, height } = await chip(benPhone, '👍').boundingBox();
  assert.ok(Math.min(width, height) >= 44, `${width} × ${height}`);
  await chip(benPhone, '👍').click();
  await chip(ben, '👍 1', true).waitFor();
  await chip(ann, '👍 1', false).click();
  await chip(benPhone, '👍 2', true).waitFor();
  await checkAccessibility(phone);

  // A user has one reaction to a message.
  await ben.hover();
  await chip(ben, '❤️').click();
  await chip(benPhone, '❤️ 1', true).waitFor();
  await chip(benPhone, '👍 1', false).waitFor();
  await phone.reload();
  await chip(benPhone, '❤️ 1', true).click();
  for (const line of [ann, ben]) await chip(line, '❤️ 1').waitFor({ state: 'hidden' });
  assert.match((await history(page)).at(-1).payload, /We won/, 'a reaction is not a message');
});

test('a message disappears for both users, with its count, also on a device that was offline', async (t) => {
  const page = await openDemo(t);
  const { key } = await session(page);
  const phone = await openPage(t, { width: 390, zh: true, allowedHosts: [node.ws] });
  await phone.goto(`http://${node.demo}/chatdemo/#ann.${key}`);
  await phone.getByText('That is the best kind of release').waitFor();
  await panel(page, 'ben').getByRole('button', { name: 'Team' }).click();
  await panel(page, 'ann').getByLabel('Lifetime').selectOption('5 s');
  // The phone leaves as soon as it shows the text, so it misses the command.
  const hasLeft = phone.waitForFunction(() => {
    const hasText = document.querySelector('.talk').textContent.includes('5 秒后消失');
    if (hasText) /** @type {HTMLElement} */ (document.querySelector('.line')).click();
    return hasText;
  });
  const count = panel(page, 'ben').locator('.convs button', { hasText: 'Ann' }).getByTitle('1 unread');
  await Promise.all([hasLeft, count.waitFor(), page.getByText('disappears after 5 s').waitFor(), write(page, 'ann', 'a secret')]);
  await count.waitFor({ state: 'hidden' });
  await panel(page, 'ben').getByRole('button', { name: 'Ann' }).click();
  await panel(page, 'ben').getByText('That is the best kind of release').waitFor();
  await waitForCount(page.locator('.say', { hasText: 'a secret' }), 0);
  assert.ok(await panel(phone, 'ann').getByText('a secret').isVisible());
  await phone.getByRole('button', { name: '恢复连接' }).click();
  await panel(phone, 'ann').getByText('a secret').waitFor({ state: 'detached' });
});

test('the scenarios show a reaction, an expiry and a mention, and the headers stay small', async (t) => {
  const page = await openDemo(t, { width: 1280 }), ben = panel(page, 'ben');
  const chatTop = async () => (await ben.locator('.talk').boundingBox()).y;
  const before = await chatTop();
  await page.getByRole('button', { name: 'React to a message' }).click();
  await panel(page, 'ann').getByRole('button', { name: '🎉 1' }).waitFor();
  await Promise.all([ben.getByText('disappears after 5 s').waitFor(), page.getByRole('button', { name: 'Send a message that disappears' }).click()]);
  await page.getByRole('button', { name: 'Mention Ben' }).click();
  await ben.locator('.convs > .is-muted:first-child').getByTitle('Somebody mentioned you').waitFor();
  assert.equal(await chatTop(), before);
  await page.setViewportSize({ width: 390, height: 667 });
  assert.ok(await chatTop() < 667 * 0.3, `the headers are ${await chatTop()} pixels high`);
});

test('a mention is shown on both devices until it is read or recalled', async (t) => {
  const page = await openDemo(t);
  const { key, ann, team } = await session(page);
  const teamTab = (device, who = 'ben') => panel(device, who).locator('.convs button', { hasText: 'Team' });
  const mentionBadge = (device) => teamTab(device).getByTitle('Somebody mentioned you');
  await teamTab(page, 'ann').click();
  await write(page, 'ann', 'Ask @Bennet, or mail help@ben.example');
  await teamTab(page).getByTitle('2 unread').waitFor();
  assert.equal(await mentionBadge(page).isVisible(), false);
  await write(page, 'ann', '@all wrong chat');
  await mentionBadge(page).waitFor();
  await write(page, 'ann', 'Can you join, @ben?');
  await teamTab(page).getByTitle('4 unread').waitFor();

  // The phone loads only the messages after the mentions.
  const filler = { header: { red_dot: 1 }, from_uid: ann, channel_id: team, channel_type: 2, payload: btoa('{"type":1,"content":"more"}') };
  await Promise.all(Array.from({ length: 51 }, () => node.call('/message/send', filler)));
  const phone = await openPage(t, { width: 390, allowedHosts: [node.ws] });
  await phone.goto(`http://${node.demo}/chatdemo/#ben.${key}`);
  await mentionBadge(phone).waitFor();
  await checkAccessibility(phone);
  await teamTab(phone).click();
  await phone.locator('.say.hit.mentions-me', { hasText: '@all wrong chat' }).waitFor();
  await phone.locator('.say.mentions-me', { hasText: 'Can you join' }).waitFor();
  await mentionBadge(page).waitFor({ state: 'hidden' });

  await panel(phone, 'ben').locator('.convs button', { hasText: 'Ann' }).click();
  await write(page, 'ann', '@Ben never mind');
  await mentionBadge(page).waitFor();
  await phone.reload();
  await mentionBadge(phone).waitFor();
  await panel(page, 'ann').locator('.say', { hasText: 'never mind' }).getByRole('button', { name: 'Recall' }).click();
  for (const device of [page, phone]) await mentionBadge(device).waitFor({ state: 'hidden' });
});

test('seven tabs of one browser all stay responsive', async (t) => {
  const first = await openDemo(t), tabs = [first];
  while (tabs.length < 7) {
    const tab = await first.context().newPage();
    await tab.goto(`http://${node.demo}/chatdemo`);
    await panel(tab, 'ann').getByText('Half an hour ago').waitFor();
    tabs.push(tab);
  }
  const last = await instance('worker.push');
  await tabs[6].getByRole('button', { name: 'Kill worker.push' }).click();
  await waitForReplacement(last);
  for (const tab of tabs) await tab.locator('.hops li', { hasText: 'worker.push' }).getByText(/^back after/).waitFor();
  await tabs[3].getByRole('button', { name: 'Ask the assistant' }).click();
  await panel(tabs[3], 'ann').getByText(/no word is lost\.$/).waitFor();
});

test('a failed kill is reported and not executed later', async (t) => {
  const page = await openDemo(t, { expectedErrors: /502/ });
  const before = await instance('worker.push');
  node.process.kill('SIGSTOP');
  try {
    await page.getByRole('button', { name: 'Kill worker.push' }).click();
    await page.locator('.hops').getByText('was not killed').waitFor();
  } finally {
    node.process.kill('SIGCONT');
  }
  await page.locator('.hops').getByText('was not killed').waitFor({ state: 'hidden' });
  assert.equal((await instance('worker.push')).pid, before.pid);
});

test('a stopped worker is shown as stopped, not as recovered', async (t) => {
  const page = await openDemo(t), channel = page.locator('.hops li', { hasText: 'worker.channel' });
  await node.wkctl('stop', 'worker.channel', '--force-alone');
  await channel.getByText(/^stopped/).waitFor();
  await write(page, 'ann', 'anybody there?');
  await channel.getByText('stopped, 1 waiting').waitFor();
  const next = await openPage(t, { allowedHosts: [node.ws], expectedErrors: /424/ });
  await next.goto(`http://${node.demo}/chatdemo`);
  await next.getByText('worker.channel is stopped').waitFor();
  await checkAccessibility(next);
  await node.wkctl('start', 'worker.channel');
  await panel(next, 'ann').getByText('Half an hour ago').waitFor();
  await panel(page, 'ben').getByText('anybody there?').waitFor();
  await channel.getByText(/^back after/).waitFor();
});

test('an expired session is replaced by a new one', async (t) => {
  const page = await openDemo(t, { expectedErrors: /401|Authentication failed/ });
  await page.evaluate(() => {
    const saved = JSON.parse(sessionStorage.getItem('demo.session'));
    sessionStorage.setItem('demo.session', JSON.stringify({ ...saved, key: `${saved.session}.old` }));
  });
  await page.reload();
  await panel(page, 'ann').getByText('Half an hour ago').waitFor();
  assert.ok(!(await page.evaluate(() => sessionStorage.getItem('demo.session'))).includes('.old'));
});

test('the demo survives a restart of the api', async (t) => {
  const page = await openDemo(t, { expectedErrors: /ERR_|502|503/ });
  await node.wkctl('restart', 'api');
  await write(page, 'ann', 'still there?');
  await panel(page, 'ben').getByText('still there?').waitFor();
  await until(async () => (await fetch(`http://${node.demo}/chatdemo/`)).ok, 'the demo is back');
  await page.getByRole('button', { name: 'Ask the assistant' }).click();
  await panel(page, 'ann').locator('.caret').waitFor();
  assert.equal(await disconnectCount(page), '0');
});

test('the demo works behind a TLS proxy that forwards one port', async (t) => {
  const [key, cert] = ['key', 'cert'].map((name) => join(node.folder, `${name}.pem`));
  const options = `req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout ${key} -out ${cert} -days 2 -subj /CN=localhost`;
  execFileSync('openssl', options.split(' '), { stdio: 'ignore' });
  const outer = await startProxy(t, '127.0.0.1', (onConnection) => createTlsServer({ key: readFileSync(key), cert: readFileSync(cert) }, onConnection));
  const page = await openDemo(t, { allowedHosts: [], ignoreTlsErrors: true }, `https://localhost:${outer}/chatdemo/`);
  await write(page, 'ben', 'through one port');
  await panel(page, 'ann').getByText('through one port').waitFor();
});

test('the demo falls back to its relay if the gateway port is closed', async (t) => {
  // Nothing else of the node listens at this address.
  const host = '127.0.0.2', port = await startProxy(t, host, createServer);
  const page = await openDemo(t, { allowedHosts: [node.ws.replace('127.0.0.1', host)], expectedErrors: /WebSocket connection/ }, `http://${host}:${port}/chatdemo`);
  await write(page, 'ann', 'by the back door');
  await panel(page, 'ben').getByText('by the back door').waitFor();
});

test('code samples are left-aligned in a centred box of the manager', async (t) => {
  const page = await visit(t, node, '/web/extensions');
  assert.equal(await page.locator('.empty pre').first().evaluate((sample) => getComputedStyle(sample).textAlign), 'left');
});

test('the demo is accessible in all layouts', async (t) => {
  for (const options of [{ width: 390 }, { width: 390, dark: true, zh: true }, { width: 1024, zh: true }, { width: 1600, dark: true }]) {
    const page = await openDemo(t, options);
    for (const button of await page.locator('.who button:visible').all()) { await button.click(); await checkAccessibility(page); }
    await checkAccessibility(page);
    if (options.width === 1600) await checkKeyboardAccess(page);
  }
});
