// The overview: from the first start over a killed worker to one that stays away.
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { Node, closeBrowser, checkAccessibility, reloadUntilVisible, saveScreenshot, until, visit } from './browser.mjs';

/** @type {Node} */
let node;
before(async () => { node = await Node.start(); });
after(async () => { await closeBrowser(); await node?.stop(); });

/** Lines that have values. */
const DRAWN_CHART = '.spark path.area[d^="M"]';

test('an unused node shows the first steps', async (t) => {
  const page = await visit(t, node, '/web/');
  await page.getByRole('heading', { name: 'No client has connected yet' }).waitFor();
  const demo = await page.getByRole('link', { name: 'Open the chat demo' }).getAttribute('href');
  assert.ok((await fetch(demo)).ok, demo);
  await checkAccessibility(page, 'the first start');
  // The first message turns it into the usual page, by itself.
  await node.sendText('ann', 'ben', 1, 'hello');
  await page.getByRole('heading', { name: 'All clients are served: all 7 processes are ready' }).waitFor();
  await page.getByText('Clients connected').waitFor();
  await checkAccessibility(page, 'the usual page');
});

test('a killed worker appears as a gap in its bar and as an event', async (t) => {
  const page = await visit(t, node, '/web/');
  const gaps = page.locator('svg .cut');
  const before = await gaps.count();
  const { instances } = JSON.parse(await node.wkctl('status', '-o', 'json'));
  process.kill(instances.find((instance) => instance.name === 'worker.channel@0').pid, 'SIGKILL');
  await page.getByText(/was killed by signal 9 and was ready again after [\d.]+ s/).first().waitFor();
  await until(async () => await gaps.count() > before, 'one more gap');
  await page.getByRole('heading', { name: 'All clients are served' }).waitFor();
  await page.getByRole('link', { name: '7d' }).click();
  await page.getByRole('heading', { name: 'The last 7 days' }).waitFor();
});

test('a chart shows the value under the pointer', async (t) => {
  await node.sendText('ann', 'ben', 1, 'hello');
  const page = await visit(t, node, '/web/');
  await page.locator('svg[data-values] path.stroke[d^="M"]').first().waitFor({ state: 'attached' });
  const plot = page.locator('.lanes > svg.plot'), tip = page.locator('.tip');
  assert.equal(await tip.isVisible(), false);
  // It has begun a short time ago, so it lies at the right end.
  let step = 0;
  await until(async () => {
    const box = await plot.boundingBox();
    await page.mouse.move(box.x + box.width - 1 - step % 10, box.y + 40);
    step += 1;
    return /^Clients connected: \d+ · /.test(await tip.textContent());
  }, 'the value');
  await page.mouse.move(2, 2);
  await tip.waitFor({ state: 'hidden' });
});

test('screenshot: the overview counts the clients, which a killed worker does not disconnect', async (t) => {
  const clients = await Promise.all(Array.from({ length: 20 }, (_, n) => node.connectClient(`user${n}`)));
  // For the picture, the messages fill the charts for a while.
  const chat = async (seconds) => {
    for (const end = Date.now() + seconds * 1000; process.env.WK_SCREENSHOTS && Date.now() < end; await sleep(100)) {
      const params = { channelId: 'absent', channelType: 1, payload: { type: 1, content: 'hello' } };
      clients[0].socket.write(JSON.stringify({ method: 'send', id: '2', params }));
    }
  };
  await chat(120);
  await node.wkctl('signal', 'worker.push', 'KILL');
  await chat(40);
  const page = await visit(t, node, '/web/', { width: 1280 });
  await page.getByText(/worker.push@0 was killed by signal 9 and was ready again/).first().waitFor();
  await page.getByRole('heading', { name: 'All clients are served' }).waitFor();
  await page.locator('.lane-names .figure').first().getByText('20', { exact: true }).waitFor();
  await saveScreenshot(page, 'overview', { width: 1280, height: 665 });
  assert.ok(clients.every((client) => client.open));
  for (const client of clients) client.socket.destroy();
});

test('the heading names the impact and links to the cause', async (t) => {
  const page = await visit(t, node, '/web/');
  await node.wkctl('stop', 'worker.push', '--force-alone');
  await page.getByRole('heading', { name: 'Delivery is slow: worker.push@0 was stopped' }).waitFor();
  const cause = page.locator('.head').getByRole('link', { name: 'See why' });
  assert.equal(await cause.getAttribute('href'), '/web/processes/worker.push%400');
  await checkAccessibility(page, 'trouble');
  // The processes say the same, and have chosen the cause.
  await page.goto(`http://${node.manager}/web/processes`);
  await page.getByRole('heading', { name: 'Delivery is slow: worker.push@0 was stopped' }).waitFor();
  await page.getByRole('region', { name: 'worker.push@0' }).getByText('It was stopped by a command.').waitFor();
  assert.ok(await page.getByRole('button', { name: 'Start now' }).isVisible());
  assert.doesNotMatch(await page.locator('main').innerText(), /stopped, last/);
  await page.goto(`http://${node.manager}/web/`);
  await node.wkctl('start', 'worker.push');
  await page.getByRole('heading', { name: 'All clients are served' }).waitFor();
});

test('the heading claims no zero impact while dropped clients are being counted', async (t) => {
  const page = await visit(t, node, '/web/');
  for (const uid of ['ann', 'ben', 'carla']) {
    const { socket } = await node.connectClient(uid);
    t.after(() => socket.destroy());
  }
  await page.locator('.lane-names .figure').first().getByText('3', { exact: true }).waitFor();
  // Another process: another program alone would go on with them.
  await node.wkctl('restart', 'gateway', '--fast');
  const texts = [];
  await until(async () => {
    await page.reload();
    texts.push(await page.locator('.head').innerText(), await page.locator('.lane-names .big').innerText());
    return texts.at(-2).includes('This node closed 3 connections');
  }, 'the number of those that were cut off');
  const wrong = texts.filter((text) => /no client was disconnected|No restarts|\b0 dropped/.test(text));
  assert.deepEqual(wrong, []);
  assert.match(texts[0], /measuring the impact on clients/);
});

test('history survives a restart of the api, and an open page reconnects', async (t) => {
  await node.sendText('ann', 'ben', 1, 'hello again');
  const page = await visit(t, node, '/web/', { expectedErrors: /Failed to load/ });
  await page.locator(DRAWN_CHART).first().waitFor({ state: 'attached' });
  await node.wkctl('stop', 'api', '--force-alone');
  await page.getByText('Connection to the server lost').waitFor();
  await node.wkctl('start', 'api');
  await page.getByText('Connection to the server lost').waitFor({ state: 'hidden' });
  await until(async () => {
    await page.reload();
    return page.locator(DRAWN_CHART).count();
  }, 'the past');
});
