// The pages of keys: the tree, the search, one key, and the difference between two of its revisions.

const FOUND_MAX = 200;
const TREE_NODES_MAX = 20000;

/** Links to all prefixes of a key that end in a slash. */
function path(key) {
  let prefix = '';
  const parts = key.match(/^[^][^/]*\/?|[^/]*\/|[^/]+/g) ?? [];
  const part = (it, index) => (index < parts.length - 1 ? link(route('keys', prefix += it), readable(it)) : readable(it));
  return key ? [link(route('keys'), 'Keys'), ' ', code(parts.map(part))] : 'Keys';
}

function keyTable(entries, whenEmpty, skipped) {
  const name = (it) => link(route(it.is_prefix ? 'keys' : 'key', raw(it.name)), code(readable(raw(it.name).slice(skipped) || raw(it.name))));
  return element('div', { class: 'names' }, table(entries, whenEmpty, [
    ['Name', (it) => [name(it), !it.keys && styled('dim', ' deleted')]],
    ['Keys ', (it) => it.is_prefix && count(it.keys)],
    ['Size ', (it) => size(it.bytes)],
    ['History ', (it) => size(it.history_bytes)],
    ['Last revision ', (it) => it.mod_revision],
    ['Lease', (it) => leaseLink(it.lease)],
  ]));
}

function searchForm(prefix, text = '', inValues = '') {
  const search = (it) => { location.hash = it.text ? route('search', prefix, bytesOf(it.text), it.values ?? '') : route('keys', prefix); };
  return form(search, 'Search', [`Keys ${prefix && 'here '}that contain`, { name: 'text', type: 'search', spellcheck: false, value: readable(text) }],
    ['Values too', { name: 'values', type: 'checkbox', ...(inValues && { checked: '' }) }]);
}

async function keysPage(prefix = '', after = '', bySize = '') {
  const { entries = [], more } = await call('admin/keys', { prefix: btoa(prefix), after: btoa(after), by_size: Boolean(bySize) });
  return [
    h1(path(prefix)),
    searchForm(prefix),
    p(bySize ? link(route('keys', prefix), 'Sort by name') : link(route('keys', prefix, '', 'size'), 'Sort by size')),
    keyTable(entries, 'There is no such key.', prefix.lastIndexOf('/') + 1),
    more && (bySize ? note('Only the largest are shown.') : p(link(route('keys', prefix, raw(entries.at(-1).name)), 'Next page'))),
  ];
}

/** Each call searches a bounded part, so stopping or leaving the page ends the member's work. */
function searchPage(prefix = '', text = '', inValues = '', after = '') {
  const [own, found, status, results] = [turn, [], element('p', { role: 'status' }), element('div', {})];
  let isStopped = false;
  status.append('Searching… ', button('Stop', () => { isStopped = true; }));
  (async () => {
    do {
      const page = await call('admin/keys', { prefix: btoa(prefix), after: btoa(after), contains: btoa(text), in_values: Boolean(inValues) });
      found.push(...page.entries ?? []);
      after = raw(page.searched_to);
      fill(results, keyTable(found, '', 0));
    } while (after && own === turn && !isStopped && found.length < FOUND_MAX);
    fill(status, `Found ${counted(found.length, 'key')}`, after ? [' so far. ', link(route('search', prefix, text, inValues, after), 'Search on')] : '.');
  })().catch((error) => fill(status, styled('critical', error.message)));
  return [h1(path(prefix)), searchForm(prefix, text, inValues), status, results];
}

const visible = (text) => text.replace(/[^\P{C}\n\t]/gu, escaped);

function fieldTree(value, budget = { nodes: TREE_NODES_MAX }) {
  return Object.entries(value).map(([name, it]) => {
    if (--budget.nodes < 0) return budget.nodes === -1 && note('Copy the value to see the rest.');
    const label = styled('dim', `${visible(name)}: `);
    if (!isNested(it) || !Object.keys(it).length) return element('div', {}, label, visible(typeof it === 'string' ? it : JSON.stringify(it)));
    return element('details', name === 'managedFields' ? {} : { open: '' }, element('summary', {}, label), fieldTree(it, budget));
  });
}

function copy(text, { target }) {
  // navigator.clipboard is missing on a page without TLS.
  addEventListener('copy', (event) => {
    event.clipboardData.setData('text/plain', text);
    event.preventDefault();
  }, { once: true });
  target.textContent = document.execCommand('copy') ? 'Copied' : 'Cannot copy';
}

function download(name, bytes) {
  const href = URL.createObjectURL(new Blob([byteArray(bytes)], { type: 'application/octet-stream' }));
  element('a', { href, download: name }).click();
  URL.revokeObjectURL(href);
}

async function valueAt(key, revision) {
  const { versions: [version] = [] } = await call('admin/history', { key: btoa(key), revision });
  if (!version) throw new Error(`This key has no revision ${revision}. It may have been compacted.`);
  return raw(version.value);
}

function valueView(key, revision, bytes) {
  const box = element('section', { 'aria-label': 'Value' });
  const draw = (showsSecrets, asHex) => {
    const { format, object, text, isMasked, isHex } = decode(key, bytes, showsSecrets);
    const name = object && [object.metadata.namespace, object.metadata.name].filter((it) => typeof it === 'string').join('/');
    fill(box,
      h2(object ? visible(`${object.kind} ${name}`) : 'Value', styled('dim', ` at revision ${revision} · ${format} · ${size(bytes.length)}`)),
      element('p', { class: 'tools' },
        (isMasked || showsSecrets) && button(isMasked ? 'Show secrets' : 'Hide secrets', () => draw(isMasked, false)),
        !isMasked && !isHex && button(asHex ? 'Decoded' : 'Hex', () => draw(showsSecrets, !asHex)),
        button('Copy', (event) => copy(asHex ? hexDump(bytes) : text, event)),
        button('Download', () => download(`${readable(key).split('/').at(-1)}.${revision}`, bytes))),
      object && !asHex ? element('div', { class: 'value' }, fieldTree(object))
        : element('pre', { class: asHex || isHex ? 'value hex' : 'value' }, asHex ? hexDump(bytes) : visible(text)));
  };
  draw(false, false);
  return box;
}

/** One line about a version. A value that is cut off cannot be decoded, so it could not be masked either. */
function preview(key, version) {
  if (version.is_deleted) return styled('dim', 'deleted');
  if (version.value_bytes > raw(version.value).length) return styled('dim', 'large value');
  const { object, text, isHex, format } = decode(key, raw(version.value), false);
  return object || isHex ? styled('dim', object?.kind ?? format) : code(visible(text.replace(/\s+/g, ' ').replace(/(?<=^.{80}).+/u, '…')));
}

async function keyPage(key = '', revision = '') {
  const request = { key: btoa(key) };
  const [{ versions = [], more }, changes] = await Promise.all([call('admin/history', request), call('admin/accesses', request)]);
  const [newest] = versions;
  const { leases: [lease] = [] } = newest?.lease ? await call('admin/leases', { id: newest.lease }) : {};
  const exists = newest && !newest.is_deleted;
  revision ||= exists && newest.revision;
  const author = (version) => changes.accesses?.find((it) => it.revision === version.revision);
  return [
    h1(path(key)),
    !exists && p('This key does not exist now.'),
    lease && p('It is attached to the lease ', leaseLink(lease.id), ` of ${duration(Number(lease.ttl_seconds))}. Held by `, renewal(lease.renewal), '.'),
    exists && action('Delete', `Delete ${readable(key)}?`, 'kv/deleterange', request),
    revision && valueView(key, revision, await valueAt(key, revision)),
    h2('History since the last compaction'),
    table(versions, 'There is no history.', [
      ['Revision ', (it) => (it.is_deleted ? it.revision : link(route('key', key, it.revision), it.revision))],
      ['Size ', (it) => !it.is_deleted && size(it.value_bytes)],
      ['By', (it) => author(it) && client(author(it).client)],
      ['Value', (it) => preview(key, it)],
      revision && ['Changes', (it) => it.revision !== revision
        && link(route('diff', key, ...[it.revision, revision].sort((a, b) => a - b)), `Compare with ${revision}`)],
    ]),
    more && note('Older versions are not shown.'),
    h2('Who changed it'),
    accesses(changes, 'The access logs contain no changes to this key.'),
  ];
}

async function diffPage(key = '', from = '', to = '') {
  const [values, box] = [await Promise.all([from, to].map((it) => valueAt(key, it))), element('section', {})];
  const line = (text) => element({ '+': 'ins', '-': 'del' }[text[0]] ?? 'div', {}, visible(text));
  const draw = (showsSecrets) => {
    const sides = values.map((it) => decode(key, it, showsSecrets));
    const hunks = Diff.structuredPatch('', '', ...sides.map((it) => `${it.text}\n`), '', '', { context: 5, timeout: 2000 })?.hunks;
    const without = !hunks ? 'The values differ too much to be compared.' : values[0] === values[1] ? 'The values are equal.' : 'The values differ only in parts that are not shown.';
    fill(box, sides.some((it) => it.isMasked) && p(button('Show secrets', () => draw(true))),
      hunks?.length ? hunks.map((it) => element('pre', { class: 'value' }, it.lines.map(line))) : note(without));
  };
  draw(false);
  return [h1(path(key)), h2('Changes from revision ', link(route('key', key, from), from), ' to ', link(route('key', key, to), to)), box];
}
