// Signing in, and what all pages have in common.
import assert from 'node:assert/strict';
import { createServer } from 'node:http';
import { after, before, test } from 'node:test';
import { Node, closeBrowser, waitForCount, openPage, checkAccessibility, checkAllLayouts, checkKeyboardAccess, visit } from './browser.mjs';

/** @type {Node} */
let node;
before(async () => { node = await Node.start(); });
after(async () => { await closeBrowser(); await node?.stop(); });

test('sign-in returns to the requested page, and the session survives a restart', async (t) => {
  const page = await openPage(t, { expectedErrors: /Failed to load resource/ });
  await page.goto(`http://${node.manager}/`);
  await checkAccessibility(page, 'the page to sign in');
  await page.goto(`http://${node.manager}/web/processes`);
  await page.fill('[name="name"]', 'ann');
  await page.fill('[name="password"]', 'wrong');
  await page.keyboard.press('Enter');
  await page.getByText('Wrong name or password').waitFor();
  assert.equal(await page.inputValue('[name="name"]'), 'ann');
  await page.fill('[name="password"]', 'pwd');
  await page.keyboard.press('Enter');
  await page.waitForSelector('#main');
  assert.equal(new URL(page.url()).pathname, '/web/processes');
  await node.wkctl('restart', 'api');
  await page.reload();
  await page.getByText('signed in as ann').waitFor();
  await page.getByRole('button', { name: 'Sign out' }).click();
  await page.waitForSelector('[name="password"]');
});

test('form input survives the end of the session', async (t) => {
  const page = await visit(t, node, '/web/users/ben?ask=send', { expectedErrors: /401/ });
  await page.getByLabel('Text').fill('a long letter');
  const other = await page.context().newPage();
  await other.goto(`http://${node.manager}/web/`);
  await other.getByRole('button', { name: 'Sign out' }).click();
  await other.waitForSelector('[name="password"]');
  await page.getByText('You are signed out').waitFor();
  await page.getByRole('button', { name: 'Send', exact: true }).click();
  assert.equal(await page.getByLabel('Text').inputValue(), 'a long letter');
  const [loginTab] = await Promise.all([page.context().waitForEvent('page'), page.getByRole('link', { name: 'Sign in' }).click()]);
  await loginTab.fill('[name="name"]', 'ann');
  await loginTab.fill('[name="password"]', 'pwd');
  await loginTab.keyboard.press('Enter');
  await loginTab.waitForSelector('#main');
  await page.getByRole('button', { name: 'Send', exact: true }).click();
  await page.getByText('The message to ben was sent.').waitFor();
});

test('two nodes on one host have separate sessions, which cross-site links keep', async (t) => {
  const second = await Node.start();
  t.after(() => second.stop());
  const page = await visit(t, node, '/web/', { allowedHosts: [second.manager] });
  await page.goto(`http://${second.manager}/web/`);
  await page.fill('[name="name"]', 'guest');
  await page.fill('[name="password"]', 'guest');
  await page.keyboard.press('Enter');
  await page.getByText('signed in as guest').waitFor();
  // The page with the link is one of another site.
  const site = createServer((_, response) => response.setHeader('Content-Type', 'text/html').end(`<a href="http://${node.manager}/web/users">look</a>`));
  await new Promise((resolve) => { site.listen(0, '127.0.0.1', () => resolve(undefined)); });
  // A test that fails leaves it open.
  site.unref();
  t.after(() => site.close());
  const { port } = /** @type {import('node:net').AddressInfo} */ (site.address());
  const guest = await page.context().newPage();
  await guest.goto(`http://localhost:${port}/`);
  await guest.getByRole('link', { name: 'look' }).click();
  await guest.getByText('signed in as ann').waitFor();
  assert.equal(new URL(guest.url()).pathname, '/web/users');
  // It asks the second node, which stops before the window closes.
  await page.close();
});

test('the chosen language and theme persist', async (t) => {
  const page = await visit(t, node, '/web/settings');
  await page.getByRole('link', { name: '中文' }).click();
  await page.getByRole('link', { name: '设置' }).first().waitFor();
  await page.getByRole('link', { name: '浅色或深色' }).click();
  const chosen = page.locator('html[lang="zh-CN"][data-theme="dark"]');
  await chosen.waitFor();
  await page.reload();
  await chosen.waitFor();
});

test('times use the time zone of the browser, also inside sentences', async (t) => {
  await node.call('/user/ban', { uid: 'eve', seconds: 3600 });
  const page = await visit(t, node, '/web/users/eve', { locale: 'en-GB', timezoneId: 'Asia/Shanghai' });
  for (const path of ['/web/users/eve', '/web/users?view=barred', '/web/processes/api@0', '/web/ledger']) {
    await page.goto(`http://${node.manager}${path}`);
    const time = page.locator('#main time').first();
    await time.waitFor();
    const text = await page.locator('#main').innerText();
    assert.doesNotMatch(text, /\d (UTC|[AP]M)\b/, path);
    // Eight hours before UTC, all year round.
    const hour = (new Date(await time.getAttribute('datetime')).getUTCHours() + 8) % 24;
    assert.match(await time.innerText(), new RegExp(`\\b${String(hour).padStart(2, '0')}:\\d\\d`), path);
  }
});

test('every page is accessible and usable by keyboard', async (t) => {
  const first = await visit(t, node, '/web/');
  await waitForCount(first.locator('nav > a'), 10);
  const paths = await first.locator('nav > a').evaluateAll((links) => links.map((link) => new URL(link.href).pathname));
  for (const path of paths) {
    await first.goto(`http://${node.manager}${path}`);
    await checkKeyboardAccess(first);
    await checkAllLayouts(t, node, path);
  }
});
