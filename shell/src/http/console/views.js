// The pages. Each is a function of the parts of its route, and returns its elements.

/** Whether the member offers changes. The last overview has said so. */
let isWritable;

/** A button that asks before it changes something. Nothing in a console that only shows. */
function action(label, question, path, request) {
  const click = () => confirm(question) && call(path, request).then(() => show(), (error) => warn(error.message));
  return isWritable && element('button', { click }, label);
}

async function getOverview() {
  const overview = await call('admin/overview');
  isWritable = Boolean(overview.is_writable);
  return overview;
}

async function overviewPage() {
  const { header, problems = [], members = [], alarms = [], keys, compact_revision: compacted, desired_members: desired, membership_events: events } = await getOverview();
  const critical = problems.filter((it) => it.is_critical).length;
  const [kind, verdict] = critical ? ['critical', 'Clients are failing.']
    : problems.length ? ['warning', `The cluster works, but ${problems.length > 1 ? `${problems.length} problems need` : 'one problem needs'} attention.`]
      : ['good', 'Nothing is wrong.'];
  const own = members.find((it) => it.id === header.member_id);
  const known = (show) => (member) => !member.error && show(member);
  const role = (it) => (it.error ? styled('critical', 'no answer') : it.is_learner ? 'learner'
    : it.leader === it.id ? element('strong', {}, 'leader') : it.leader ? 'follower' : styled('critical', 'no leader'));
  const mayLead = (it) => it !== own && !it.is_learner;
  return [
    element('h1', { class: kind }, verdict),
    problems.map((it) => element('div', { class: `problem ${it.is_critical ? 'critical' : 'warning'}` }, p(it.what), p(withCommands(it.remedy)))),
    alarms.filter((it) => it.is_manual).map((it) => action(`Disarm ${it.kind}`, `Disarm ${it.kind}? Writes resume immediately.`,
      'maintenance/alarm', { action: 'DEACTIVATE', memberID: it.member_id, alarm: it.kind })),
    note(`${count(keys)} keys at revision ${header.revision}, ${compacted > 0 ? `compacted to ${compacted}` : 'never compacted'}. Reported by ${own?.name ?? hex(header.member_id)}.`),
    h2('Members'),
    table(members, '', [
      ['Name', (it) => [it.name, ' ', styled('dim', code(hex(it.id)))]],
      ['Role', (it) => [role(it), it.is_draining && ', draining']],
      ['Term ', known((it) => count(it.term))],
      ['Lag ', known((it) => count(it.lag))],
      ['Version', (it) => it.version],
      ['Size', known((it) => usage(it.bytes_in_use, it.quota_bytes))],
      ['WAL fsync ', known((it) => (it.sync_micros ? duration(it.sync_micros / 1e6) : '–'))],
      ['Connections ', known((it) => count(it.connections))],
      ['Watchers ', known((it) => count(it.watchers))],
      isWritable && own?.leader === header.member_id && ['Change', known((it) => mayLead(it)
        && action('Make leader', `Make ${it.name} the leader?`, 'maintenance/transfer-leadership', { targetID: it.id }))],
    ]),
    desired && note(`The cluster manages its own membership. The desired members are ${desired.join(', ')}.`),
    events && [h2('Membership changes'), table(events.reverse(), '', [
      ['Time ', (it) => clock(Number(it.unix_millis))],
      ['Step', (it) => withCommands(it.what)],
    ])],
  ];
}

/** Links to all prefixes of a key that end in a slash. */
function path(key) {
  let prefix = '';
  const parts = key.match(/^[^][^/]*\/?|[^/]*\/|[^/]+/g) ?? [];
  const part = (it, index) => (index < parts.length - 1 ? link(route('keys', prefix += it), readable(it)) : readable(it));
  return key ? [link(route('keys'), 'Keys'), ' ', code(parts.map(part))] : 'Keys';
}

async function keysPage(prefix = '', after = '') {
  const { entries = [], more } = await call('admin/keys', { prefix: btoa(prefix), after: btoa(after) });
  const find = ({ key }) => { location.hash = route('keys', bytesOf(key)); };
  const name = (it) => link(route(it.is_prefix ? 'keys' : 'key', raw(it.name)), code(readable(raw(it.name).slice(prefix.lastIndexOf('/') + 1) || raw(it.name))));
  return [
    h1(path(prefix)),
    form(find, 'Find', ['Keys that begin with', { name: 'key', type: 'search', spellcheck: false }]),
    element('div', { class: 'names' }, table(entries, 'There is no such key.', [
      ['Name', (it) => [name(it), !it.keys && styled('dim', ' deleted')]],
      ['Keys ', (it) => it.is_prefix && count(it.keys)],
      ['Size ', (it) => size(it.bytes)],
      ['History ', (it) => size(it.history_bytes)],
      ['Last revision ', (it) => it.mod_revision],
      ['Lease', (it) => leaseLink(it.lease)],
    ])),
    more && p(link(route('keys', prefix, raw(entries.at(-1).name)), 'Next page')),
  ];
}

async function keyPage(key = '') {
  const request = { key: btoa(key) };
  const [{ versions = [], more }, changes] = await Promise.all([call('admin/history', request), call('admin/accesses', request)]);
  const [newest] = versions;
  const { leases: [lease] = [] } = newest?.lease ? await call('admin/leases', { id: newest.lease }) : {};
  const exists = newest && !newest.is_deleted;
  const author = (version) => changes.accesses?.find((it) => it.revision === version.revision);
  const value = (it) => (it.is_deleted ? styled('dim', 'deleted') : [
    element('pre', {}, readable(raw(it.value), /[^\P{C}\n\t]/gu)), it.value_bytes > raw(it.value).length && styled('dim', 'and more')]);
  return [
    h1(path(key)),
    !exists && p('This key does not exist now.'),
    lease && p('It is attached to the lease ', leaseLink(lease.id), ` of ${duration(Number(lease.ttl_seconds))}. Held by `, renewal(lease.renewal), '.'),
    exists && action('Delete', `Delete ${readable(key)}?`, 'kv/deleterange', request),
    h2('History since the last compaction'),
    table(versions, 'There is no history.', [
      ['Revision ', (it) => it.revision],
      ['Size ', (it) => !it.is_deleted && size(it.value_bytes)],
      ['By', (it) => author(it) && client(author(it).client)],
      ['Value', value],
    ]),
    more && note('Older versions are not shown.'),
    h2('Who changed it'),
    accesses(changes, 'The access logs contain no changes to this key.'),
  ];
}

function accesses(response, whenEmpty) {
  const what = (it) => [it.action && `${it.action === 'MANY' ? 'change some of' : it.action.toLowerCase()} `, range(it), it.is_truncated && '…',
    it.lease && [' lease ', leaseLink(it.lease)], it.code !== 'OK' && styled('critical', ` ${it.code}`)];
  return [
    table(response.accesses, whenEmpty, [
      ['Time ', (it) => clock(it.unix_micros / 1000)],
      ['Who', (it) => client(it.client)],
      ['Method', (it) => it.method],
      ['What', what],
      ['Revision ', (it) => it.revision],
      ['Took ', (it) => duration((it.duration_micros ?? 0) / 1e6)],
      ['Keys ', (it) => count(it.keys)],
      ['Response ', (it) => size(it.response_bytes)],
    ]),
    missing(response.missing),
  ];
}

async function requestsPage() {
  const [slow, changes] = await Promise.all(['SLOW', 'CHANGES'].map((kind) => call('admin/accesses', { kind, limit: 25 })));
  return [
    h1('Slow and expensive requests'),
    note('These requests took longer than --warning-unary-request-duration, scanned 10,000 keys, or returned 1 MiB. Without --access-log, only requests for a range of keys are listed.'),
    accesses(slow, 'There were none.'),
    h2('Recent changes'),
    accesses(changes, 'The access logs contain no changes.'),
  ];
}

async function spacePage() {
  const [{ samples }, { quotas = {}, header }] = await Promise.all([call('admin/space'), getOverview()]);
  const [first, last] = [samples[0], samples.at(-1)];
  const [LINES, seconds] = [6, last.unix_seconds - first.unix_seconds];
  const bytesIn = (sample, { prefix }) => Number(sample.prefixes?.find((it) => it.prefix === prefix)?.bytes ?? 0);
  const prefixes = last.prefixes ?? [];
  const most = Math.max(1, ...samples.flatMap((sample) => prefixes.map((it) => bytesIn(sample, it))));
  const points = (it) => samples.map((sample) => `${(sample.unix_seconds - first.unix_seconds) / seconds * 100},${98 - bytesIn(sample, it) / most * 96}`);
  const line = (index, points) => index < LINES && element('polyline', { class: `line${index}`, points });
  const growth = (bytes) => (bytes > 0 ? '+' : '') + size(bytes);
  return [
    h1(`The store uses ${size(last.bytes)}.`),
    seconds > 0 ? [
      element('div', { class: 'axis' }, size(most)),
      element('svg', { class: 'chart', viewBox: '0 0 100 100', preserveAspectRatio: 'none', role: 'img', 'aria-label': 'The sizes of the largest prefixes over time' },
        prefixes.map((it, index) => line(index, points(it).join(' ')))),
      element('div', { class: 'axis' }, styled('', clock(first.unix_seconds * 1000)), styled('', 'now')),
    ] : note('The member has just started, so there is no chart yet.'),
    h2('The largest prefixes, with history'),
    table(prefixes, 'There are no keys.', [
      ['Prefix', (it) => [element('svg', { class: 'swatch', 'aria-hidden': true }, line(prefixes.indexOf(it), '0,6 40,6')),
        it.prefix ? prefixLink(raw(it.prefix)) : 'keys without a slash']],
      ['Size ', (it) => size(it.bytes)],
      seconds > 0 && [`In ${duration(seconds)} `, (it) => growth(it.bytes - bytesIn(first, it))],
    ]),
    p(action('Compact', `Remove all history before revision ${header.revision}? Watchers that still need that history are canceled.`, 'kv/compaction', { revision: header.revision })),
    h2('Quotas'),
    table(quotas.prefixes, 'No prefix has a quota. See metastore quota --help.', [
      ['Prefix', (it) => prefixLink(raw(it.prefix))],
      ['Used', (it) => usage(it.used_bytes, it.allowed_bytes)],
    ]),
    quotas.users && h2('Rate limits'),
    table(quotas.users, '', [['User', (it) => it.user], ['Calls per second ', (it) => count(it.calls_per_second)]]),
  ];
}

async function watchersPage() {
  const response = await call('admin/watchers');
  return [
    h1('Watchers'),
    table(response.watchers, 'There are no watchers.', [
      ['Keys', range],
      ['Who', (it) => client(it.client)],
      ['Watchers ', (it) => count(it.count)],
      ['Revisions behind ', (it) => styled(it.lag ? 'warning' : '', count(it.lag))],
    ]),
    missing(response.missing),
  ];
}

async function leasesPage(id) {
  const response = await call('admin/leases', { id });
  const holder = (it) => element('div', {}, leaseLink(it.lease), ' ', renewal(it.renewal));
  const rest = (all = 0, listed = []) => all > listed.length && styled('dim', `and ${count(all - listed.length)} more`);
  return [
    h1(id ? ['Lease ', code(hex(id))] : 'Locks and leases'),
    !id && [h2('Locks and elections'), table(response.locks, 'There are none.', [
      ['Name', (it) => prefixLink(`${raw(it.name)}/`)],
      ['Held by', (it) => holder(it.queue[0])],
      ['Waiting', (it) => [it.queue.slice(1).map(holder), rest(it.length, it.queue)]],
    ]), h2(`Leases: ${count(response.count)}`)],
    table(response.leases, id ? 'The lease has expired or was revoked.' : 'There are none.', [
      ['Lease', (it) => leaseLink(it.id)],
      ['TTL ', (it) => duration(Number(it.ttl_seconds))],
      ['Left ', (it) => it.renewal && `about ${duration(Math.max(0, it.ttl_seconds - (it.renewal.age_millis ?? 0) / 1000))}`],
      ['Held by', (it) => renewal(it.renewal)],
      ['Keys', (it) => [it.keys?.map((key) => element('div', {}, keyLink(raw(key)))), rest(it.key_count, it.keys)]],
      isWritable && ['Change', (it) => action('Revoke', `Revoke ${hex(it.id)} and delete all its keys (${count(it.key_count)})?`, 'lease/revoke', { ID: it.id })],
    ]),
    missing(response.missing),
  ];
}

/** A login needs a quorum, so this page says what the member tells anybody. */
async function loginPage(reason) {
  const health = await fetch('health', { signal: AbortSignal.timeout(3000) }).then((it) => it.json(), () => ({ reason: 'no answer' }));
  const logIn = (credentials) => call('auth/authenticate', credentials, null).then(({ token }) => {
    sessionStorage.setItem('token', token);
    return show(true);
  }, (error) => warn(error.message));
  const trouble = health.reason === 'RAFT NO LEADER'
    ? 'This member has no leader, so logins and writes fail. Start the other members, or check the network between them.'
    : `This member is not healthy: ${health.reason}.`;
  return [
    h1('Log in'),
    health.health === 'true' ? element('p', { class: 'good' }, 'This member is healthy.') : element('div', { class: 'problem critical' }, p(trouble)),
    p(reason),
    form(logIn, 'Log in', ['User', { name: 'name', autocomplete: 'username', required: '' }],
      ['Password', { name: 'password', type: 'password', autocomplete: 'current-password', required: '' }]),
  ];
}
