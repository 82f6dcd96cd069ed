// Operators: made, changed and removed in the pages, each for a task.
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { Node, PASSWORDS, closeBrowser, readableEverywhere, until, visit } from './browser.mjs';

/** @type {Node} */
let node;
before(async () => { node = await Node.start(); });
after(async () => { await closeBrowser(); await node?.stop(); });

/** An open page may hear that its session has ended before it is looked at. */
const ENDED = /401/;
const line = (page, name) => page.getByRole('listitem').filter({ hasText: name });
/** Whom a session belongs to; empty: it has ended. */
const signedIn = async (page) => {
  // A page whose session has ended may be loading itself again.
  await until(() => page.goto(`http://${node.manager}/web/operators`), 'the page of operators');
  return await page.locator('#main').count() ? page.locator('.side-foot').innerText() : '';
};

test('an operator is made for a task, changed and removed, and is signed out each time', async (t) => {
  const boss = await visit(t, node, '/web/operators', { script: false });
  await boss.getByRole('link', { name: 'New operator…' }).click();
  const dialog = boss.getByRole('dialog');
  await dialog.getByLabel('Name').fill('guest');
  await dialog.getByLabel('Password').fill('password of ben');
  await dialog.getByRole('button', { name: 'Create' }).click();
  await boss.getByText('guest already exists').waitFor();
  // The question is open still.
  await dialog.getByLabel('Name').fill('ben');
  await dialog.getByLabel('Password').fill('password of ben');
  assert.ok(await dialog.getByLabel('Manage users').isChecked());
  await dialog.getByLabel('Read message texts').uncheck();
  await dialog.getByRole('button', { name: 'Create' }).click();
  await boss.getByText('ben may sign in now.').waitFor();
  assert.match(await line(boss, 'ben').innerText(), /users; no message texts\s+created by ann/);

  Object.assign(PASSWORDS, { ben: 'password of ben' });
  const ben = await visit(t, node, '/web/users/eve', { as: 'ben', expects: ENDED });
  await ben.getByRole('link', { name: 'Ban…' }).waitFor();
  await ben.goto(`http://${node.manager}/web/processes/api%400`);
  assert.equal(await ben.getByRole('link', { name: 'Restart…' }).count(), 0);
  assert.match(await signedIn(ben), /ben/);
  assert.equal(await ben.getByRole('link', { name: 'New operator…' }).count(), 0);

  await line(boss, 'ben').getByRole('link', { name: 'Change…' }).click();
  await dialog.getByLabel('Manage users').uncheck();
  await dialog.getByLabel('Manage the node').check();
  await dialog.getByRole('button', { name: 'Change' }).click();
  await boss.getByText('ben was changed.').waitFor();
  assert.equal(await signedIn(ben), '');
  const again = await visit(t, node, '/web/processes/api%400', { as: 'ben', expects: ENDED });
  await again.getByRole('link', { name: 'Restart…' }).waitFor();

  await line(boss, 'ben').getByRole('link', { name: 'Remove…' }).click();
  await dialog.getByRole('button', { name: 'Remove' }).click();
  await boss.getByText('ben was removed.').waitFor();
  assert.equal(await signedIn(again), '');
  await boss.goto(`http://${node.manager}/web/ledger?q=ben`);
  for (const what of ['created operator ben', 'changed operator ben', 'removed operator ben']) await boss.getByRole('row').filter({ hasText: what }).waitFor();
});

test('everybody changes the own password, and only other sessions end', async (t) => {
  const boss = await visit(t, node, '/web/operators?ask=new&may=node');
  await boss.getByLabel('Name').fill('cleo');
  await boss.getByLabel('Password').fill('first password');
  await boss.getByRole('button', { name: 'Create' }).click();
  await boss.getByText('cleo may sign in now.').waitFor();
  Object.assign(PASSWORDS, { cleo: 'first password' });
  const other = await visit(t, node, '/web/operators', { as: 'cleo', expects: ENDED });
  const page = await visit(t, node, '/web/operators', { as: 'cleo' });
  const change = async (old) => {
    await page.getByRole('link', { name: 'Change password…' }).click();
    await page.getByLabel('Current password').fill(old);
    await page.getByLabel('New password, at least').fill('second password');
    await page.getByRole('button', { name: 'Change' }).click();
  };
  await change('wrong');
  await page.getByText('the current password is wrong').waitFor();
  await page.keyboard.press('Escape');
  await page.waitForURL(/operators$/);
  await change('first password');
  await page.getByText('Your password was changed.').waitFor();
  assert.match(await signedIn(page), /cleo/);
  assert.equal(await signedIn(other), '');
  Object.assign(PASSWORDS, { cleo: 'second password' });
  await visit(t, node, '/web/', { as: 'cleo' });
  // What stands in the configuration is changed there.
  assert.equal(await line(boss, 'guest').getByRole('link').count(), 0);
});

test('the page can be read by everybody', async (t) => {
  for (const path of ['/web/operators', '/web/operators?ask=new&may=people']) await readableEverywhere(t, node, path);
});
