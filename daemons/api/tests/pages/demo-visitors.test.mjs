// Each visitor gets some demos, and keeps them while the api is replaced.
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { setTimeout as pause } from 'node:timers/promises';
import { Node, closeBrowser, look, until } from './browser.mjs';

/** @type {Node} */
let node;
before(async () => { node = await Node.start(); });
after(async () => { await closeBrowser(); await node?.stop(); });

/** Begins a session as a proxy on this machine would for that address. */
const begin = (from) => fetch(`http://${node.demo}/chatdemo/session`, { method: 'POST', headers: from ? { 'X-Forwarded-For': from } : {} });

test('who has opened it too often is told so, and others go on', async (t) => {
  for (let n = 0; n < 10; n += 1) assert.equal((await begin('203.0.113.7')).status, 200);
  const page = await look(t, { width: 390, also: [node.ws], expects: /429/ });
  await page.setExtraHTTPHeaders({ 'X-Forwarded-For': '203.0.113.7' });
  await page.goto(`http://${node.demo}/chatdemo`);
  await page.getByText('limit of demo sessions').waitFor();
  assert.equal(await page.locator('.client').first().isVisible(), false);
  await page.setExtraHTTPHeaders({ 'X-Forwarded-For': '203.0.113.8' });
  await page.reload();
  await page.getByText('Half an hour ago').first().waitFor();
});

test('sessions that begin while the api is replaced go on after it', async () => {
  const begun = [];
  let replaced = false;
  const visitors = async () => {
    while (!replaced) {
      // Between the two processes none answers, and the page tries again.
      const answer = await begin('').catch(() => null);
      if (answer?.ok) begun.push(await answer.json());
      await pause(50);
    }
  };
  const roll = async () => {
    await until(() => begun.length > 2, 'sessions of the old process');
    await node.wkctl('roll', 'api');
  };
  await Promise.all([visitors(), roll().finally(() => { replaced = true; })]);
  for (const { key } of begun) {
    // The port goes over a moment after the process.
    const answer = await until(() => fetch(`http://${node.demo}/chatdemo/conversations?who=ann`, { headers: { Authorization: `Bearer ${key}` } }));
    assert.equal(answer.status, 200, key);
  }
});
