// Each visitor gets some demos, and keeps them while the api is replaced.
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { Node, closeBrowser, openPage, until } from './browser.mjs';

/** @type {Node} */
let node;
before(async () => { node = await Node.start(); });
after(async () => { await closeBrowser(); await node?.stop(); });

/** Begins a session as a proxy on this machine would for that address. */
const createSession = (address) => fetch(`http://${node.demo}/chatdemo/session`, { method: 'POST', headers: address ? { 'X-Forwarded-For': address } : {} });

test('the session limit applies to each address separately', async (t) => {
  for (let n = 0; n < 10; n += 1) assert.equal((await createSession('203.0.113.7')).status, 200);
  const page = await openPage(t, { width: 390, allowedHosts: [node.ws], expectedErrors: /429/ });
  await page.setExtraHTTPHeaders({ 'X-Forwarded-For': '203.0.113.7' });
  await page.goto(`http://${node.demo}/chatdemo`);
  await page.getByText('limit of demo sessions').waitFor();
  assert.equal(await page.locator('.client').first().isVisible(), false);
  await page.setExtraHTTPHeaders({ 'X-Forwarded-For': '203.0.113.8' });
  await page.reload();
  await page.getByText('Half an hour ago').first().waitFor();
});

test('sessions created during a roll of the api stay valid', async () => {
  const sessions = [];
  let replaced = false;
  const visitors = async () => {
    while (!replaced) {
      // Between the two processes none answers, and the page tries again.
      const response = await createSession('').catch(() => null);
      if (response?.ok) sessions.push(await response.json());
      await sleep(50);
    }
  };
  const roll = async () => {
    await until(() => sessions.length > 2, 'sessions of the old process');
    await node.wkctl('roll', 'api');
  };
  await Promise.all([visitors(), roll().finally(() => { replaced = true; })]);
  for (const { key } of sessions) {
    // The port goes over a moment after the process.
    const response = await until(() => fetch(`http://${node.demo}/chatdemo/conversations?who=ann`, { headers: { Authorization: `Bearer ${key}` } }));
    assert.equal(response.status, 200, key);
  }
});
