// Calls, routes and keys.

const PAGES = {
  overview: { title: 'Overview', render: overviewPage, isLive: true },
  keys: { title: 'Keys', render: keysPage },
  space: { title: 'Space', render: spacePage },
  watchers: { title: 'Watchers', render: watchersPage },
  leases: { title: 'Leases', render: leasesPage },
  requests: { title: 'Requests', render: requestsPage },
  users: { title: 'Users', render: usersPage },
  search: { under: 'keys', render: searchPage },
  diff: { under: 'keys', render: diffPage },
  key: { under: 'keys', render: keyPage },
};
const TABS = Object.keys(PAGES).filter((name) => PAGES[name].title);
const [REFRESH_MILLIS, CALL_MILLIS] = [3000, 20000];
const [main, nav, notice, logOut, updated] = ['main', 'nav', '#notice', '#log-out', '#updated'].map((it) => document.querySelector(it));

/** Counts the calls of `show`, so that a slow page never replaces a later one. */
let turn = 0;
let timer;
let wantsSearch = false;

async function call(path, request = {}, token = sessionStorage.getItem('token')) {
  const options = { method: 'POST', body: JSON.stringify(request), headers: token ? { authorization: token } : {} };
  const response = await fetch(`v3/${path}`, { ...options, signal: AbortSignal.timeout(CALL_MILLIS) }).catch(() => {
    throw new Error('This member does not answer. Try the console of another one.');
  });
  const text = await response.text();
  if (response.ok) return JSON.parse(text);
  throw new Error(text.startsWith('{') ? JSON.parse(text).message : text || response.statusText);
}

function warn(text) {
  notice.hidden = !text;
  notice.textContent = text ?? '';
}

function loginReason({ message }) {
  if (/user name is empty/.test(message)) return 'The console needs a user with the role root.';
  if (/permission denied|user name not found/.test(message)) return 'This user does not have the role root.';
  return /invalid auth token|auth store is old/.test(message) && 'Your session has expired.';
}

/** Replaces the page. A refresh keeps the focus, and leaves alone what somebody has selected to copy. */
function replace(children, isNew) {
  const focusable = () => [...main.querySelectorAll('a, button, input')];
  const focused = focusable().indexOf(document.activeElement);
  if (!isNew && !getSelection().isCollapsed) return;
  fill(main, children);
  const input = main.querySelector(wantsSearch ? 'input' : 'input[required]');
  (isNew ? input ?? main : focusable()[focused])?.focus({ preventScroll: true });
  if (isNew) scrollTo(0, 0);
  wantsSearch = false;
  document.title = `${main.querySelector('h1')?.textContent ?? ''} · MetaStore`;
  updated.textContent = `As of ${clock(Date.now())}`;
}

async function show(isNew = false) {
  clearTimeout(timer);
  const own = ++turn;
  const [wanted, ...parts] = location.hash.slice(1).split('/');
  const name = Object.hasOwn(PAGES, wanted) ? wanted : 'overview';
  const page = PAGES[name];
  for (const tab of nav.children) tab.ariaCurrent = tab.hash === route(page.under ?? name) ? 'page' : null;
  if (isNew) main.classList.add('stale');
  let children, failure, reason;
  try {
    if (isWritable === undefined && !page.isLive) await getOverview();
    children = await page.render(...parts.map(decodeURIComponent));
  } catch (error) {
    reason = loginReason(error);
    if (reason) children = await loginPage(reason);
    else failure = error.message;
  }
  if (own !== turn) return;
  if (reason) sessionStorage.removeItem('token');
  logOut.hidden = !sessionStorage.getItem('token');
  // What is left of an earlier answer must not pass for the present.
  warn(failure && !isNew && main.firstChild ? `${failure} The data below is out of date.` : failure);
  main.classList.toggle('stale', Boolean(failure));
  if (children || isNew) replace(children ?? [], isNew || Boolean(reason));
  dropOldCharts();
  if (!reason && (page.isLive || failure)) timer = setTimeout(refresh, REFRESH_MILLIS);
}

function refresh() {
  if (document.hidden) timer = setTimeout(refresh, 500);
  else show();
}

function pressed(event) {
  if (event.key === 'Escape') return main.focus();
  if (event.target.matches('input') || event.ctrlKey || event.metaKey || event.altKey) return;
  const [tab, search] = [TABS[event.key - 1], main.querySelector('input[type=search]')];
  if (tab) location.hash = route(tab);
  else if (event.key === 'r') show();
  else if (event.key !== '/') return;
  else if (search) search.focus();
  else [wantsSearch, location.hash] = [true, route('keys')];
  event.preventDefault();
}

nav.append(...TABS.map((name) => link(route(name), PAGES[name].title)));
logOut.addEventListener('click', () => {
  sessionStorage.removeItem('token');
  show(true);
});
addEventListener('keydown', pressed);
addEventListener('hashchange', () => show(true));
show(true);
