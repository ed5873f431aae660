// Members as processes, and a browser for their consoles.

import assert from 'node:assert/strict';
import { execFileSync, spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, rmSync } from 'node:fs';
import { createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { chromium } from 'playwright-core';

// The members with TLS have certificates of their own making.
process.env.NODE_TLS_REJECT_UNAUTHORIZED = '0';

export const base64 = (text) => Buffer.from(text).toString('base64');

async function freePorts(count) {
  const servers = Array.from({ length: count }, () => createServer().listen(0, '127.0.0.1'));
  await Promise.all(servers.map((it) => once(it, 'listening')));
  const ports = servers.map((it) => it.address().port);
  await Promise.all(servers.map((it) => once(it.close(), 'close')));
  return ports;
}

/** Starts members that end with the test. */
export async function cluster(t, { size = 1, scheme = 'http', flags = [] } = {}) {
  const folder = mkdtempSync(join(tmpdir(), 'console-'));
  const urls = (await freePorts(2 * size)).map((port) => `${scheme}://127.0.0.1:${port}`);
  const initial = urls.slice(size).map((url, index) => `m${index + 1}=${url}`);
  const members = urls.slice(0, size).map((url, index) => {
    const [name, peer] = initial[index].split('=');
    const child = spawn(process.env.METASTORE_CLIENTS_PROGRAM, [
      `--name=${name}`, `--listen-client-urls=${url}`, `--advertise-client-urls=${url}`, `--listen-peer-urls=${peer}`,
      `--initial-advertise-peer-urls=${peer}`, `--initial-cluster=${initial}`, '--bcrypt-cost=4', '--unsafe-no-fsync', ...flags,
    ], { cwd: folder, env: { ETCD_VALUE_MEMORY_BYTES: process.env.ETCD_VALUE_MEMORY_BYTES }, stdio: 'ignore' });
    const ended = once(child, 'exit');
    const open = (path, request) => fetch(`${url}/v3/${path}`, { method: 'POST', body: JSON.stringify(request) });
    const call = async (path, request) => {
      const response = await open(path, request);
      assert.ok(response.ok, `${path}: ${response.status}`);
      return response.json();
    };
    const put = (key, value, lease) => call('kv/put', { key: base64(key), value: base64(value), lease });
    return { name, url, open, call, put, kill: () => child.kill('SIGKILL') && ended };
  });
  t.after(async () => {
    await Promise.all(members.map((it) => it.kill()));
    rmSync(folder, { recursive: true });
  });
  for (const { url } of members) {
    for (let tries = 0; !(await fetch(`${url}/readyz`).then((it) => it.ok, () => false)); tries += 1) {
      assert.ok(tries < 600, `${url} does not start`);
      await sleep(100);
    }
  }
  return members;
}

export function launch() {
  const executablePath = execFileSync('sh', ['-c', 'command -v chromium || command -v chromium-browser || command -v google-chrome']);
  return chromium.launch({ executablePath: executablePath.toString().trim(), args: ['--disable-quic'] });
}

/** Opens a console. An error of its script, or a breach of its policy, fails the test. */
export async function open(t, browser, member, options = {}) {
  const context = await browser.newContext({ ignoreHTTPSErrors: true, viewport: { width: 1180, height: 620 }, ...options });
  const [page, errors] = [await context.newPage(), []];
  page.on('pageerror', (error) => errors.push(error.message));
  page.on('console', (it) => it.text().includes('Content Security Policy') && errors.push(it.text()));
  t.after(async () => {
    await context.close();
    assert.deepEqual(errors, []);
  });
  await page.goto(`${member.url}/console`);
  return page;
}

/** Waits until the page has each of these texts. */
export async function shows(page, ...texts) {
  for (const text of texts) {
    await page.getByText(text).first().waitFor().catch(async () => assert.fail(`no ${text} in:\n${await page.innerText('body')}`));
  }
}

/** With METASTORE_TEST_PICTURES, writes a picture for the guide into that folder. */
export async function picture(page, name, fullPage = false) {
  const folder = process.env.METASTORE_TEST_PICTURES;
  if (folder) await page.screenshot({ path: join(folder, `${name}.png`), fullPage });
}
