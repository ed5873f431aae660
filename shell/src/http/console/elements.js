// Elements and texts. Data only ever become text nodes, never markup.
// Keys are strings with one character for each byte. The gateway has them in base64, and 64-bit numbers as strings.

function element(tag, attributes, ...children) {
  const made = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === 'function') made.addEventListener(name, value);
    else made.setAttribute(name, value);
  }
  made.append(...flatten(children));
  return made;
}

const flatten = (children) => children.flat(Infinity).filter((it) => it || it === 0);
const [h1, h2, p, code] = ['h1', 'h2', 'p', 'code'].map((tag) => (...children) => element(tag, {}, children));
const styled = (name, ...children) => element('span', { class: name }, children);
const button = (label, click) => element('button', { click }, label);
const fill = (parent, ...children) => parent.replaceChildren(...flatten(children));
const note = (...children) => element('p', { class: 'dim' }, children);

/** A column is its head and a function of the row. A head that ends in a space is one of numbers. */
function table(rows = [], whenEmpty, columns) {
  if (!rows.length) return whenEmpty && note(whenEmpty);
  columns = columns.filter(Boolean);
  const kind = (head) => (head.endsWith(' ') ? 'number' : '');
  const cell = (row, [head, show]) => element('td', { class: kind(head), 'data-label': head }, element('div', {}, show(row)));
  return element('table', {},
    element('thead', {}, element('tr', {}, columns.map(([head]) => element('th', { class: kind(head), scope: 'col' }, head)))),
    element('tbody', {}, rows.map((row) => element('tr', {}, columns.map((column) => cell(row, column))))));
}

function form(submit, label, ...fields) {
  const submitted = (event) => {
    event.preventDefault();
    submit(Object.fromEntries(new FormData(event.target)));
  };
  const field = ([text, attributes]) => element('label', {}, text, element('input', { autocapitalize: 'none', ...attributes }));
  return element('form', { submit: submitted }, fields.map(field), element('button', {}, label));
}

const raw = (base64 = '') => atob(base64);
const count = (number = 0) => Number(number).toLocaleString('en');
const counted = (number, noun) => `${count(number)} ${noun}${Number(number) === 1 ? '' : 's'}`;
const byteArray = (bytes) => Uint8Array.from(bytes, (it) => it.charCodeAt(0));
const utf8 = (bytes) => new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(byteArray(bytes));
const hex = (id = 0) => BigInt(id).toString(16);
const bytesOf = (text) => String.fromCharCode(...new TextEncoder().encode(text));
const escaped = (letter) => (letter > '\xff' ? `\\u{${letter.codePointAt(0).toString(16)}}` : `\\x${letter.charCodeAt(0).toString(16).padStart(2, '0')}`);

/** UTF-8 stays readable. What is invisible or no text is escaped. */
function readable(bytes) {
  try {
    return utf8(bytes).replace(/\p{C}/gu, escaped);
  } catch {
    return bytes.replace(/[^ -~]/g, escaped);
  }
}

function size(bytes = 0, isDecimal = false) {
  const [base, units] = isDecimal ? [1000, ['B', 'kB', 'MB', 'GB', 'TB']] : [1024, ['B', 'KiB', 'MiB', 'GiB', 'TiB']];
  const power = Math.max(0, units.findLastIndex((_, it) => Math.abs(bytes) >= base ** it));
  return `${(bytes / base ** power).toFixed(power ? 1 : 0)} ${units[power]}`;
}

function duration(seconds) {
  const units = [[172800, 86400, 'days'], [7200, 3600, 'h'], [120, 60, 'min'], [1, 1, 's'], [0, 0.001, 'ms']];
  const [, unit, name] = units.find(([from]) => seconds >= from) ?? units[4];
  return `${Number((seconds / unit).toFixed(seconds / unit < 1 ? 2 : seconds / unit < 10 ? 1 : 0))} ${name}`;
}

const clock = (millis) => new Date(millis).toLocaleString('sv');
const route = (page, ...keys) => `#${[page, ...keys.map(encodeURIComponent)].join('/')}`;
const link = (href, ...children) => element('a', { href }, children);
const keyLink = (key) => link(route('key', key), code(readable(key)));
const prefixLink = (prefix) => link(route('keys', prefix), code(readable(prefix)));
const leaseLink = (id) => id && link(route('leases', id), code(hex(id)));
const withCommands = (text) => text.split('`').map((part, index) => (index % 2 ? code(part) : part));

function range({ key, range_end: end }) {
  [key, end] = [raw(key), raw(end)];
  if (!end) return key && keyLink(key);
  if (end === '\0') return key <= '\0' ? 'all keys' : [code(readable(key)), ' and after'];
  const isPrefix = end === key.slice(0, -1) + String.fromCharCode(key.charCodeAt(key.length - 1) + 1);
  return isPrefix ? [prefixLink(key), '*'] : [code(readable(key)), ' to ', code(readable(end))];
}

function client({ user, address, member } = {}) {
  return [user && [element('strong', {}, user), ' '], styled('whole', address ?? (user ? '' : 'local'), styled('dim', ` via ${member}`))];
}

const renewal = (it) => (it ? [client(it.client), ' ', styled('dim whole', `(last heard ${duration((it.age_millis ?? 0) / 1000)} ago)`)] : styled('dim', 'not seen'));
const missing = (members = []) => members.map((it) => element('p', { class: 'warning' }, `No data from ${it.member}: ${it.reason}.`));

function usage(used = 0, allowed) {
  const bar = allowed && element('meter', { value: used, max: allowed, high: allowed * 0.8, 'aria-hidden': true });
  // The units are those in which the limit was probably set.
  const isDecimal = allowed % 1e5 === 0 || (allowed % 1000 === 0 && allowed % 1024 !== 0);
  return [bar, size(used, isDecimal), allowed && styled('dim', ` of ${size(allowed, isDecimal)}`)];
}
