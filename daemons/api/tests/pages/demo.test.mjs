// The chat demo: what a visitor sees, and what he is promised when parts of the server die.
import assert from 'node:assert/strict';
import { createServer as createTlsServer } from 'node:tls';
import { connect, createServer } from 'node:net';
import { execFileSync, spawn } from 'node:child_process';
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { after, before, test } from 'node:test';
import { Node, closeBrowser, counts, look, reachableByKeys, readable, until, visit } from './browser.mjs';

/** @type {Node} */
let node;
before(async () => { node = await Node.start('\ndemo:\n  kill: true\n'); });
after(async () => { await closeBrowser(); await node?.stop(); });

const panel = (page, who) => page.locator(`.client[data-user="${who}"]`);

/** A visitor whose two people have said what they say at first, and read it where both are seen. */
async function visitor(t, eyes = {}, address = `http://${node.demo}/chatdemo`) {
  const page = await look(t, { also: [node.ws], ...eyes });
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
async function said(page, who, wanted, texts) {
  const all = async () => (await panel(page, who).locator('.say p').allTextContents()).filter((text) => wanted.test(text));
  // Told with all of them when they never are.
  await until(async () => (await all()).join('\n') === texts.join('\n')).catch(() => {});
  assert.deepEqual(await all(), texts, who);
}

/** The instance of a part, as the supervisor sees it. */
const instance = async (name) => JSON.parse(await node.wkctl('status', '-o', 'json')).instances.find((one) => one.name === `${name}@0`);

/** Waits until another process is there for this one, and ready. */
const replaced = ({ name, pid }) => until(async () => {
  const now = await instance(name.replace('@0', ''));
  return now.pid !== pid && now.state === 'ready';
}, `the next ${name}`);

/** The port of a server that brings its connections to the demo, and nowhere else. */
async function forwarded(t, host, make) {
  const server = make((socket) => {
    const inner = connect(Number(node.demo.split(':')[1]), '127.0.0.1');
    socket.pipe(inner).pipe(socket);
    for (const one of [socket, inner]) one.on('error', () => { socket.destroy(); inner.destroy(); });
  });
  await new Promise((done) => server.listen(0, host, () => done(undefined)));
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

const seconds = async (line) => Number.parseFloat((await line.textContent()).replace(/[^\d.]*(?=\d)/, ''));
const textPayload = (content) => Buffer.from(JSON.stringify({ type: 1, content })).toString('base64');

const lost = (page) => page.locator('.zero .figure').textContent();

test('a conversation is in order, whatever comes first, twice or late', async () => {
  const source = readFileSync(new URL('../../assets/demo/talk.js', import.meta.url), 'base64');
  const { Talk } = await import(`data:text/javascript;base64,${source}`);
  const talk = new Talk('ann'), text = (seq, from, content) => ({ seq, no: `n${seq}`, from, payload: { type: 1, content } });
  for (const message of [text(2, 'ben', 'b'), text(4, 'ben', 'd'), text(1, 'ben', 'a'), text(2, 'ben', 'b')]) talk.take(message);
  assert.deepEqual([talk.got, talk.torn, talk.unread], [2, true, 3]);
  talk.wait({ no: 'n5', from: 'ann', payload: { type: 1, content: 'waits' } });
  assert.deepEqual(talk.lines.map((line) => line.text), ['a', 'b', 'd', 'waits']);
  talk.whole(3);
  assert.deepEqual([talk.got, talk.torn], [4, false]);
  // A user who answers has read.
  talk.take(text(5, 'ann', 'e'));
  assert.deepEqual([talk.unread, talk.lines.length], [0, 4]);
  // The newest version wins, also if it comes before an older one, or before the message.
  for (const [seq, version, content] of [[1, 2, 'A2'], [1, 1, 'A1'], [6, 1, 'F']]) talk.edit({ ...text(seq, 'ben', content), version });
  talk.edit({ ...text(2, 'ben'), version: 1, payload: { type: 1999 } });
  talk.take(text(6, 'ben', 'f'));
  assert.deepEqual(talk.lines.map((line) => line.gone || line.text), ['A2', true, 'd', 'e', 'F']);
});

test('the story is that of the last message during which a part was dead', async () => {
  const source = readFileSync(new URL('../../assets/demo/story.js', import.meta.url), 'base64');
  const { Story } = await import(`data:text/javascript;base64,${source}`);
  const story = new Story(), told = () => story.events().map(({ what, name, ms }) => `${name} ${what} ${ms ?? ''}`.trim());
  const steps = (no, ...times) => ['written', 'stored', 'got'].forEach((what, i) => times[i] && story.step(what, no, times[i]));
  steps('a', 1, 2, 3);
  story.part('push', true);
  story.part('push', false, 1);
  assert.equal(story.told, null, 'it had arrived');
  story.part('channel', true);
  story.part('channel', true);
  steps('b', 110);
  // The receiver may hear of a message before its sender, and the page of both before it hears that the part is back.
  steps('b', 0, 170, 160);
  story.part('channel', false, 40);
  const all = ['channel dead 40', 'stored 60', 'got 50'];
  assert.deepEqual(told(), all);
  steps('c', 200, 201, 202);
  assert.deepEqual(told(), all, 'nothing happened to the next one');
  steps('d', 300);
  story.part('user', true);
  assert.deepEqual(told(), ['user dead']);
  story.part('user', false, 9);
  // The page kills a part and writes a moment later: what waited for the part did not arrive before it was back.
  story.kill('channel', 400);
  story.part('channel', true, undefined, 405);
  steps('e', 412, 551, 553);
  story.part('channel', false, 150, 560);
  assert.deepEqual(told(), ['channel dead 150', 'written 12', 'stored 151', 'got 153']);
  // Nobody on this page killed it now.
  story.part('channel', true, undefined, 9000);
  steps('f', 9010, 9100, 9100);
  assert.deepEqual(told(), ['channel dead', 'stored 90', 'got 90']);
});

test('two people chat at once, without a step by hand', async (t) => {
  const page = await visitor(t);
  await write(page, 'ann', 'Hello <b>Ben</b>');
  await panel(page, 'ben').getByText('Hello <b>Ben</b>').waitFor();
  await panel(page, 'ann').locator('.told:text-is("read")').waitFor();
  // It is shown for three seconds.
  const typing = panel(page, 'ann').getByText('Ben is typing').waitFor();
  await panel(page, 'ben').locator('form input').pressSequentially('So');
  await typing;
});

test('a message is edited, liked and recalled, on both sides and after a reload', async (t) => {
  const page = await visitor(t);
  await write(page, 'ann', 'Helo');
  await panel(page, 'ben').getByText('Helo').waitFor();
  const [own, theirs] = ['ann', 'ben'].map((who) => panel(page, who).locator('.say').last());
  // Until then its line is drawn again and again, buttons included.
  const settled = () => own.locator('.told:text-is("read")').waitFor();
  await settled();
  await own.getByRole('button', { name: 'Edit' }).click();
  await write(page, 'ann', 'Hello');
  await theirs.getByText('Hello').waitFor();
  await theirs.getByRole('button', { name: '♡' }).click();
  await own.locator('.sign').waitFor();
  await page.reload();
  await own.getByText('Hello').and(own.locator(':has(.sign)')).waitFor();
  await settled();
  await own.getByRole('button', { name: 'Recall' }).click();
  for (const line of [theirs, own]) await line.getByText('Message recalled').waitFor();
  assert.equal(await own.getByRole('button').count(), 0);
  assert.doesNotMatch(JSON.stringify(await history(page)), /Hell?o/, 'the server has dropped the text');
});

test('edits of a backend appear, also those that were made offline, and the author cannot undo them', async (t) => {
  const page = await visitor(t, { expects: /403/ }), { ann, ben } = await session(page);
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

test('a visitor reaches no message outside the session, whatever the body names', async (t) => {
  const { key } = await session(await visitor(t)), other = await visitor(t), { ann, ben } = await session(other);
  const [{ message_idstr: message_id }] = await history(other), theirs = { login_uid: ann, channel_id: ben, channel_type: 1 };
  await node.call('/message/update', { ...theirs, message_id, expected_version: '0', payload: textPayload('private') });
  const ask = async (path, body) => (await fetch(`http://${node.demo}/chatdemo/${path}?who=ann&with=assistant&key=${key}`,
    { method: 'POST', body: JSON.stringify({ ...theirs, ...body }) })).json();
  assert.equal((await ask('message/update', { message_id, expected_version: '1', payload: textPayload('mine') })).code, 'message_not_found');
  assert.deepEqual((await ask('channel/messageupdates', { update_cursor: '0' })).updates, []);
  assert.deepEqual((await ask('message/readers', { message_seqs: [1] })).messages, []);
});

test('two prompts show an edit, a recall and the readers of a group', async (t) => {
  const page = await visitor(t), told = panel(page, 'ann').locator('.told');
  await panel(page, 'ann').getByRole('button', { name: 'Team' }).click();
  await told.getByText('read by 1 of 2').waitFor();
  await page.getByRole('button', { name: 'Edit a message, then recall it' }).click();
  await panel(page, 'ben').getByText('Message recalled').waitFor();
  const { version, payload } = (await history(page)).at(-1);
  assert.deepEqual([version, JSON.parse(payload).type], ['2', 1999]);
  await page.getByRole('button', { name: 'See who has read a message' }).click();
  await panel(page, 'ann').locator('.say', { hasText: 'release notes' }).getByText('read by 2 of 2').waitFor();
  assert.match(await panel(page, 'ben').locator('time').last().textContent(), /^\d\d:\d\d$/);
});

test('the assistant answers word by word', async (t) => {
  const page = await visitor(t);
  // Lengths of the text that were seen while it grew.
  const grown = page.evaluate(() => new Promise((done) => {
    const lengths = new Set(), ann = document.querySelector('.client[data-user="ann"]');
    new MutationObserver(() => {
      const text = ann.querySelector('.caret');
      if (text) lengths.add(text.textContent.length);
      else if (lengths.size) done(lengths.size);
    }).observe(ann, { childList: true, subtree: true });
  }));
  await page.getByRole('button', { name: 'Ask the assistant' }).click();
  await panel(page, 'ann').getByText(/no word is lost\.$/).waitFor();
  assert.ok(await grown > 5, `${await grown} steps`);
  await page.reload();
  await panel(page, 'ann').getByRole('button', { name: 'Assistant' }).click();
  await panel(page, 'ann').getByText(/no word is lost\.$/).waitFor();
  await counts(panel(page, 'ann').locator('.caret'), 0);
  assert.equal(await panel(page, 'ann').getByText('edited').count(), 0, 'the end of a stream is no edit');
});

test('what comes while somebody is offline waits for him, in order and unread', async (t) => {
  const page = await visitor(t);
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
  await said(page, 'ben', /^message/, Array.from({ length: 50 }, (_, i) => `message ${i}`));
  await panel(page, 'ann').locator('.told:text-is("read")').waitFor();
});

test('a message that is written offline leaves with the next connection, also after a reload', async (t) => {
  const page = await visitor(t);
  await panel(page, 'ann').getByRole('button', { name: 'Go offline' }).click();
  await write(page, 'ann', 'from a tunnel');
  await panel(page, 'ann').getByText('waits for a connection').waitFor();
  await page.reload();
  await panel(page, 'ben').getByText('from a tunnel').waitFor();
  await said(page, 'ben', /tunnel/, ['from a tunnel']);
});

test('every worker and the storage die while both write, and nobody notices', async (t) => {
  const page = await visitor(t);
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
  for (const part of ['worker.user', 'worker.channel', 'worker.push', 'cluster']) {
    const last = await instance(part);
    process.kill(last.pid, 'SIGKILL');
    await replaced(last);
    const before = await page.evaluate(() => globalThis.written());
    await page.waitForFunction((enough) => globalThis.written() > enough, before + 10);
  }
  const count = await page.evaluate(() => { globalThis.stop(); return globalThis.written(); });
  const all = Array.from({ length: count }, (_, i) => `m${i}`);
  await panel(page, 'ben').locator(`.convs .count:text-is("${count}")`).waitFor();
  await panel(page, 'ann').locator(`.convs .count:text-is("${count}")`).waitFor();
  const { ann, ben } = await session(page);
  const talks = await node.call('/conversation/sync', { uid: ben, msg_count: 1 });
  assert.equal(talks.find((talk) => talk.channel_id === ann).unread, count, 'the server counts as the page does');
  await panel(page, 'ben').getByRole('button', { name: 'Ann' }).click();
  await panel(page, 'ann').getByRole('button', { name: 'Team' }).click();
  for (const who of ['ann', 'ben']) {
    await panel(page, who).getByText(`m${count - 1}`, { exact: true }).waitFor();
    await said(page, who, /^m\d+$/, all.slice(-200));
  }
  assert.equal(await lost(page), '0');
});

test('a visitor kills a worker, and sees how long it was away', async (t) => {
  const page = await visitor(t);
  for (let i = 0; i < 6; i += 1) {
    const last = await instance('worker.push');
    await page.getByRole('button', { name: 'Kill worker.push' }).click();
    await replaced(last);
  }
  await page.locator('.hops li', { hasText: 'worker.push' }).getByText(/^back after/).waitFor();
  // However often: the supervisor does not take it for a crash loop, and waits no longer from kill to kill.
  const events = (await node.wkctl('events', '-o', 'json')).trim().split('\n').map((line) => JSON.parse(line));
  const ends = events.filter(({ instance: name, cause }) => name === 'worker.push@0' && cause === 'signal').map(({ text }) => text);
  assert.ok(ends.length > 3 && ends.every((text) => text.endsWith('next try in 0.0 s')), ends.join('\n'));
  await page.getByRole('button', { name: 'Kill a worker, then write' }).click();
  await panel(page, 'ben').getByText('Written while').waitFor();
  const [dead, written] = await Promise.all(['was dead for', 'written after'].map((step) => seconds(page.locator('.story').getByText(step).locator('span'))));
  assert.ok(dead >= 1 && written < dead, `dead for ${dead} s, written after ${written} s`);
  assert.equal(await lost(page), '0');
});

test('a worker is left dead, and the last message tells of it', async (t) => {
  const page = await visitor(t), story = page.locator('.story');
  assert.equal(await story.isVisible(), false);
  await page.getByLabel('Leave it dead for 5 s').check();
  await page.getByRole('button', { name: 'Kill a worker, then write' }).click();
  await story.getByText('worker.channel is dead').waitFor();
  await panel(page, 'ben').getByText('Written while').waitFor();
  const back = page.locator('.hops li', { hasText: 'worker.channel' }).getByText(/^back after/);
  assert.ok(await seconds(back) >= 4.9, await back.textContent());
  // It was written after the death: both waited for the worker.
  const told = await Promise.all(['worker.channel was dead for', 'acknowledged after', 'delivered after'].map((step) => seconds(story.getByText(step).locator('span'))));
  assert.equal(told[0], await seconds(back), 'one number for one death');
  assert.ok(told[1] > 4 && told[2] > 4, `${told}`);
  assert.ok(await seconds(story.getByText('written after').locator('span')) < told[1]);
  await readable(page);
  assert.equal(await lost(page), '0');
});

test('an edit arrives although a worker was dead when it was made', async (t) => {
  const page = await visitor(t);
  await page.getByLabel('Leave it dead for 5 s').check();
  await page.getByRole('button', { name: 'Kill worker.push' }).click();
  await page.locator('.hops li.dead').waitFor();
  await panel(page, 'ann').locator('.say', { hasText: 'Half an hour' }).getByRole('button', { name: 'Edit' }).click();
  await write(page, 'ann', '很长'.repeat(1000));
  await panel(page, 'ben').getByText('很长很长').waitFor();
});

test('the ten lines for an own app are Ann', async (t) => {
  const page = await visitor(t);
  await page.getByRole('button', { name: 'Use it in your app' }).click();
  await readable(page);
  const program = await page.locator('#app pre').textContent();
  assert.equal(program.split('\n').length, 10);
  await (await look(t)).evaluate(program);
  await page.getByRole('button', { name: 'Close' }).click();
  await panel(page, 'ben').getByText('Hello from my app').waitFor();
  const own = spawn(process.execPath, ['-e', program], { stdio: ['ignore', 'pipe', 'inherit'] });
  t.after(() => own.kill());
  let shown = '';
  own.stdout.on('data', (data) => { shown += data; });
  await panel(page, 'ben').getByText('Hello from my app').nth(1).waitFor();
  await write(page, 'ben', '你好');
  await until(() => /^demo-ben-\w+ .*"你好"/m.test(shown), 'the text');
});

test('Ben goes to a phone', async (t) => {
  // Browsers find such names on this machine, and the page takes them for those of another one.
  const host = `http://phone.localhost:${node.demo.split(':')[1]}`;
  const page = await visitor(t, {}, `${host}/chatdemo`);
  await page.getByRole('button', { name: 'Be Ben on your phone' }).click();
  await until(() => page.locator('#phone img').evaluate((image) => /** @type {HTMLImageElement} */ (image).naturalWidth > 100), 'the picture');
  await readable(page);
  const { key } = await session(page);
  await page.getByRole('button', { name: 'Close' }).click();

  const phone = await look(t, { width: 390 });
  await phone.goto(`${host}/chatdemo/#ben.${key}`);
  await panel(phone, 'ben').getByText('That is the best kind of release').waitFor();
  assert.ok(!phone.url().includes(key) && !await panel(phone, 'ann').isVisible() && !await phone.locator('.who').isVisible());
  await write(phone, 'ben', 'from my phone');
  await panel(page, 'ann').getByText('from my phone').waitFor();
  await readable(phone);

  // At the machine itself the page says what is missing.
  const near = await visitor(t, { width: 390 });
  await near.locator('.who').getByRole('button', { name: 'Server' }).click();
  await near.getByRole('button', { name: 'Be Ben on your phone' }).click();
  await near.getByText('Set demo.addr').waitFor();
  assert.equal(await near.getByText('Point its camera').isVisible(), false, 'there is no picture');
  await near.getByRole('button', { name: 'Close' }).click();
  await near.getByRole('button', { name: 'Ask the assistant' }).click();
  await panel(near, 'ann').getByText('What happened to my message?').waitFor();
});

test('seven tabs of one browser go on, and what is clicked happens', async (t) => {
  const first = await visitor(t), tabs = [first];
  while (tabs.length < 7) {
    const tab = await first.context().newPage();
    await tab.goto(`http://${node.demo}/chatdemo`);
    await panel(tab, 'ann').getByText('Half an hour ago').waitFor();
    tabs.push(tab);
  }
  const last = await instance('worker.push');
  await tabs[6].getByRole('button', { name: 'Kill worker.push' }).click();
  await replaced(last);
  for (const tab of tabs) await tab.locator('.hops li', { hasText: 'worker.push' }).getByText(/^back after/).waitFor();
  await tabs[3].getByRole('button', { name: 'Ask the assistant' }).click();
  await panel(tabs[3], 'ann').getByText(/no word is lost\.$/).waitFor();
});

test('a kill that does not happen is told, and does not come later', async (t) => {
  const page = await visitor(t, { expects: /502/ });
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

test('a part that was stopped is not called back', async (t) => {
  const page = await visitor(t), channel = page.locator('.hops li', { hasText: 'worker.channel' });
  await node.wkctl('stop', 'worker.channel', '--force-alone');
  await channel.getByText(/^stopped/).waitFor();
  await write(page, 'ann', 'anybody there?');
  await channel.getByText('stopped, 1 waiting').waitFor();
  const next = await look(t, { also: [node.ws], expects: /424/ });
  await next.goto(`http://${node.demo}/chatdemo`);
  await next.getByText('worker.channel is stopped').waitFor();
  await readable(next);
  await node.wkctl('start', 'worker.channel');
  await panel(next, 'ann').getByText('Half an hour ago').waitFor();
  await panel(page, 'ben').getByText('anybody there?').waitFor();
  await channel.getByText(/^back after/).waitFor();
});

test('a session that is over gives way to a new one', async (t) => {
  const page = await visitor(t, { expects: /401|Authentication failed/ });
  await page.evaluate(() => {
    const kept = JSON.parse(sessionStorage.getItem('demo.session'));
    sessionStorage.setItem('demo.session', JSON.stringify({ ...kept, key: `${kept.session}.old` }));
  });
  await page.reload();
  await panel(page, 'ann').getByText('Half an hour ago').waitFor();
  assert.ok(!(await page.evaluate(() => sessionStorage.getItem('demo.session'))).includes('.old'));
});

test('the api restarts under the page, which goes on', async (t) => {
  const page = await visitor(t, { expects: /ERR_|502|503/ });
  await node.wkctl('restart', 'api');
  await write(page, 'ann', 'still there?');
  await panel(page, 'ben').getByText('still there?').waitFor();
  await until(async () => (await fetch(`http://${node.demo}/chatdemo/`)).ok, 'the demo is back');
  await page.getByRole('button', { name: 'Ask the assistant' }).click();
  await panel(page, 'ann').locator('.caret').waitFor();
  assert.equal(await lost(page), '0');
});

test('the demo works behind a proxy that ends TLS and forwards one port', async (t) => {
  const [key, cert] = ['key', 'cert'].map((name) => join(node.folder, `${name}.pem`));
  const options = `req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout ${key} -out ${cert} -days 2 -subj /CN=localhost`;
  execFileSync('openssl', options.split(' '), { stdio: 'ignore' });
  const outer = await forwarded(t, '127.0.0.1', (take) => createTlsServer({ key: readFileSync(key), cert: readFileSync(cert) }, take));
  const page = await visitor(t, { also: [], trusting: true }, `https://localhost:${outer}/chatdemo/`);
  await write(page, 'ben', 'through one port');
  await panel(page, 'ann').getByText('through one port').waitFor();
});

test('where the port of the gateway is closed, the demo takes its own', async (t) => {
  // Nothing else of the node listens at this address.
  const host = '127.0.0.2', port = await forwarded(t, host, createServer);
  const page = await visitor(t, { also: [node.ws.replace('127.0.0.1', host)], expects: /WebSocket connection/ }, `http://${host}:${port}/chatdemo`);
  await write(page, 'ann', 'by the back door');
  await panel(page, 'ben').getByText('by the back door').waitFor();
});

test('samples of code are aligned left, also in a centred box of the manager', async (t) => {
  const page = await visit(t, node, '/web/extensions');
  assert.equal(await page.locator('.empty pre').first().evaluate((sample) => getComputedStyle(sample).textAlign), 'left');
});

test('everybody can read and use it', async (t) => {
  for (const eyes of [{ width: 390 }, { width: 390, dark: true, zh: true }, { width: 1024, zh: true }, { width: 1600, dark: true }]) {
    const page = await visitor(t, eyes);
    for (const button of await page.locator('.who button:visible').all()) { await button.click(); await readable(page); }
    await readable(page);
    if (eyes.width === 1600) await reachableByKeys(page);
  }
});
