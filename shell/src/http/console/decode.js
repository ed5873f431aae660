// Makes values readable: Kubernetes objects, JSON, text and binary data. Values come from anybody, so any step may throw.

const MASK = '••••••';
const SECRET_NAME = /secret|passw|token|credential|private|api.?key|authorization/i;
const SECRET_TEXT = /PRIVATE KEY-----|:\/\/[^\s/:@]{1,99}:[^\s/@]{1,99}@|(passw\w{0,3}|secret|token)"?\s?[=:]\s?[^\s{]/i;
const HEX_BYTES_MAX = 64 << 10;

/** The text in these bytes, or undefined if they are binary. */
function asText(bytes) {
  try {
    const text = utf8(bytes);
    return /[\0-\x08\x0e-\x1f]/.test(text) ? undefined : text;
  } catch {
    return undefined;
  }
}

/** Splits a protobuf message into pairs of field number and value. A value is a BigInt or bytes. */
function wireFields(bytes) {
  let at = 0;
  const take = (length) => {
    if (at + length > bytes.length) throw new Error('The message is cut off.');
    return bytes.slice(at, at += length);
  };
  const varint = () => {
    for (let [number, shift] = [0n, 0n]; shift < 70n; shift += 7n) {
      const byte = take(1).charCodeAt(0);
      number |= BigInt(byte & 127) << shift;
      if (byte < 128) return number;
    }
    throw new Error('A number is too long.');
  };
  const readers = { 0: () => BigInt.asIntN(64, varint()), 1: () => take(8), 2: () => take(Number(varint())), 5: () => take(4) };
  const fields = [];
  while (at < bytes.length) {
    const tag = Number(varint());
    fields.push([tag >> 3, readers[tag & 7]()]);
  }
  return fields;
}

const timestamp = ({ seconds, nanos = 0 }) => (seconds ? new Date(seconds * 1000 + nanos / 1e6).toISOString().replace('.000', '') : '');

/** The messages that Kubernetes shows as a single value. */
const WRAPPERS = {
  'meta.v1.Time': timestamp,
  'meta.v1.MicroTime': timestamp,
  'meta.v1.FieldsV1': (it) => JSON.parse(it.Raw ?? '{}'),
  'api.resource.Quantity': (it) => it.string,
  'util.intstr.IntOrString': (it) => (it.type ? it.strVal : it.intVal),
};

function fieldValue(value, type) {
  if (typeof value === 'bigint') return type === 'bool' ? value !== 0n : Number.isSafeInteger(Number(value)) ? Number(value) : `${value}`;
  if (KUBERNETES[type]) return (WRAPPERS[type] ?? ((it) => it))(message(value, KUBERNETES[type]));
  try {
    // A field of a newer or unstable API is shown by its number.
    return asText(value) ?? (type ? readable(value) : message(value, {}));
  } catch {
    return readable(value);
  }
}

function message(bytes, schema) {
  const object = Object.create(null);
  for (const [number, value] of wireFields(bytes)) {
    const [, name, mark, type] = (schema[number] ?? `#${number} *`).match(/(\S+) ([*%]?)(.*)/);
    if (mark === '%') {
      const entry = Object.fromEntries(wireFields(value));
      (object[name] ??= Object.create(null))[readable(entry[1] ?? '')] = fieldValue(entry[2] ?? '', type);
    } else if (mark) (object[name] ??= []).push(fieldValue(value, type));
    // Kubernetes also writes the strings that are not set.
    else if (value !== '' || type.endsWith('Source')) object[name] = fieldValue(value, type);
  }
  return object;
}

/** The prefix `k8s\0` is followed by a message with the type in field 1, and the object in field 2. */
function kubernetesObject(bytes) {
  const envelope = Object.fromEntries(wireFields(bytes.slice(4)));
  const { 1: apiVersion, 2: kind } = Object.fromEntries(wireFields(envelope[1]));
  const [version, group = 'core'] = apiVersion.split('/').reverse();
  const schema = KUBERNETES[`${group.split('.')[0]}.${version}.${kind}`] ?? { 1: 'metadata meta.v1.ObjectMeta' };
  return { apiVersion, kind, ...message(envelope[2], schema) };
}

const isNested = (it) => typeof it === 'object' && it !== null && !JSON.isRawJSON?.(it);
/** Keeps the digits of numbers that a double cannot hold. */
const exact = (_, value, { source } = {}) => (typeof value === 'number' && source && source !== `${value}` ? JSON.rawJSON(source) : value);

function masked(value, isSecret) {
  if (!isNested(value)) return typeof value !== 'boolean' && (isSecret || (typeof value === 'string' && SECRET_TEXT.test(value))) ? MASK : value;
  if (Array.isArray(value)) return value.map((it) => masked(it, isSecret));
  // kubectl copies the data of a Secret into an annotation.
  const hides = (name) => isSecret || SECRET_NAME.test(name) || name.endsWith('last-applied-configuration')
    || (value.kind === 'Secret' && /data$/i.test(name) && name !== 'metadata')
    || (name === 'value' && typeof value.name === 'string' && SECRET_NAME.test(value.name));
  return Object.fromEntries(Object.entries(value).map(([name, it]) => [name, masked(it, hides(name))]));
}

function hexDump(bytes) {
  const lines = (bytes.slice(0, HEX_BYTES_MAX).match(/[^]{1,16}/g) ?? []).map((line, index) => {
    const numbers = [...line].map((it) => it.charCodeAt(0).toString(16).padStart(2, '0')).join(' ');
    return `${(index * 16).toString(16).padStart(6, '0')}  ${numbers.padEnd(47)}  ${line.replace(/[^ -~]/g, '.')}`;
  });
  return lines.join('\n') + (bytes.length > HEX_BYTES_MAX ? '\n… Download the value to see the rest.' : '');
}

/** Returns the `format` of a value, its `text`, whether that `isMasked`, and the `object` if it is one of Kubernetes. */
function decode(key, bytes, showsSecrets) {
  const [text, isProtobuf] = [asText(bytes), bytes.startsWith('k8s\0')];
  try {
    const whole = isProtobuf ? kubernetesObject(bytes) : JSON.parse(text, exact);
    const isObject = typeof whole.kind === 'string' && typeof whole.apiVersion === 'string' && isNested(whole.metadata);
    const object = showsSecrets ? whole : masked(whole, !isObject && SECRET_NAME.test(key));
    const shown = JSON.stringify(object, null, 2);
    return { format: isProtobuf ? 'Kubernetes protobuf' : 'JSON', object: isObject && object, text: shown, isMasked: !showsSecrets && shown.includes(MASK) };
  } catch {
    const format = bytes.startsWith('k8s:enc:') ? 'Encrypted by Kubernetes' : text === undefined ? 'Binary' : 'Text';
    const isMasked = !showsSecrets && (SECRET_NAME.test(key) || SECRET_TEXT.test(bytes));
    return { format, isMasked, isHex: text === undefined, text: isMasked ? MASK : text ?? hexDump(bytes) };
  }
}
