// The forms that create a stream and change its settings. The broker validates the values.

import {request} from './api.js'
import {sendConfirmed} from './impact.js'
import {namespacePath, streamPath} from './messages.js'
import {fetchStream} from './stream.js'
import {
  choice,
  field,
  form,
  h,
  heading,
  href,
  link,
  parseName,
  permissionRequired,
  streamName,
} from './ui.js'

// The units of the two retention limits, in ascending order.
const ageUnits = {s: 1, min: 60, h: 3600, d: 86400}
const sizeUnits = {B: 1, KiB: 2 ** 10, MiB: 2 ** 20, GiB: 2 ** 30, TiB: 2 ** 40}

// formatLimit writes a limit in the largest unit that loses nothing. The broker's default is an empty text.
function formatLimit(value, isUnlimited, units) {
  if (!value) return isUnlimited ? 'unlimited' : ''
  const [unit, factor] = Object.entries(units).findLast(([, factor]) => value % factor === 0)
  return `${value / factor} ${unit}`
}

// parseLimit reverses formatLimit. It returns Infinity for no limit, and undefined for the broker's default.
function parseLimit(text, units) {
  text = text.trim()
  if (!text) return undefined
  if (text === 'unlimited') return Infinity
  const [, number, unit] = text.match(/^(\d+(?:\.\d+)?) *(\w+)$/) ?? []
  const value = Object.hasOwn(units, unit) && Math.round(number * units[unit])
  if (value !== false && Number.isSafeInteger(value)) return value
  const names = Object.keys(units).join(', ')
  throw new Error(`Invalid retention "${text}". Give a number with one of the units ${names}, or unlimited`)
}

// valuesOf returns the form's values for a stream.
const valuesOf = ({retention = {}, ...s}) => ({
  shards: String(s.shards),
  age: formatLimit(retention.max_age_seconds, retention.unlimited_age, ageUnits),
  size: formatLimit(retention.max_size_bytes, retention.unlimited_size, sizeUnits),
  policy: s.compaction?.policy ?? 'delete',
  compression: s.compression ?? 'producer',
  fsync_mode: s.fsync_mode ?? 'default',
  on_slow: s.on_slow ?? 'default',
  max_lag_seconds: String(s.max_lag_seconds ?? ''),
  dedup_window_seconds: String(s.dedup_window_seconds ?? ''),
})

// changesOf returns a request body with only those values that differ from the stream, so that it keeps
// concurrent changes of other settings.
function changesOf(stream, values) {
  const before = valuesOf(stream),
    body = {}
  const differs = name => name in values && values[name] !== before[name]
  for (const name of ['shards', 'max_lag_seconds', 'dedup_window_seconds'].filter(differs)) body[name] = +values[name]
  for (const name of ['compression', 'fsync_mode', 'on_slow'].filter(differs)) body[name] = values[name]
  if (differs('policy')) body.compaction = {policy: values.policy}
  if (differs('age') || differs('size')) {
    const age = parseLimit(values.age, ageUnits),
      size = parseLimit(values.size, sizeUnits)
    body.retention = {
      ...stream.retention, // a request replaces all limits
      max_age_seconds: age === Infinity ? undefined : age,
      unlimited_age: age === Infinity,
      max_size_bytes: size === Infinity ? undefined : size,
      unlimited_size: size === Infinity,
    }
  }
  return body
}

/**
 * growthWarnings describes the addition of shards, which cannot be undone.
 *
 * @param {{shards: number}} stream
 * @param {{shards?: number}} body
 * @returns {string[]}
 */
const growthWarnings = (stream, body) =>
  body.shards > stream.shards
    ? [
        `The stream grows from ${stream.shards} to ${body.shards} shards and can never shrink. ` +
          'The records of a key are not ordered across this change.',
      ]
    : []

function settingFields(stream) {
  const values = valuesOf(stream)
  const input = (label, name, more) => field(label, {name, value: values[name], ...more})
  const number = (label, name, more) => input(label, name, {type: 'number', min: 1, ...more})
  // The list includes the current value, which may be the default or known only to a newer broker.
  const list = (label, name, options) =>
    choice(
      label,
      name,
      [...new Set([values[name], ...options])].map(option => [option]),
      values[name],
    )
  return [
    h(
      'fieldset',
      h('legend', 'Records'),
      number('Shards', 'shards', {required: true}),
      stream.durable && [
        list('Compression', 'compression', ['producer', 'uncompressed', 'zstd', 'lz4', 'snappy', 'gzip']),
        list('Fsync mode', 'fsync_mode', ['on_commit', 'periodic', 'none']),
      ],
      number('Deduplication window, seconds', 'dedup_window_seconds', {placeholder: '120'}),
    ),
    stream.durable &&
      h(
        'fieldset',
        {'data-key': 'retention'},
        h('legend', 'Retention'),
        input('Maximum age', 'age', {placeholder: 'broker’s default'}),
        input('Maximum size per shard', 'size', {placeholder: 'broker’s default'}),
        list('Cleanup policy', 'policy', ['delete', 'compact', 'compact,delete']),
        h('p.soft', 'Give a limit such as 7 d, 12 h or 10 GiB, or the word unlimited.'),
      ),
    h(
      'fieldset',
      h('legend', 'Consumers'),
      list('Slow subscribers', 'on_slow', [...(stream.durable ? ['catch_up'] : []), 'drop_new', 'drop_old', 'block']),
      number('Report lag above, seconds', 'max_lag_seconds', {placeholder: '60'}),
    ),
  ]
}

export const newStream = {
  view(page) {
    const {tenant, creatable_namespaces: namespaces} = page.user
    const title = h('h1', 'Create a stream')
    if (!namespaces) return [title, permissionRequired('Creating a stream', 'stream.manage on a namespace')]
    const defaults = {shards: 1, durable: page.storage !== 'memory'}
    const submit = values =>
      page.runAction('created', async () => {
        const name = {tenant_id: tenant, namespace: values.namespace, stream: values.stream.trim()}
        const body = {stream: name.stream, durable: values.storage === 'disk', ...changesOf(defaults, values)}
        const {status} = await request(`${namespacePath(name)}/streams`, {body})
        if (status !== 201) throw new Error(`The stream ${streamName(name)} already exists. Choose another name`)
        location.hash = href('stream', {stream: streamName(name)})
      })
    const storages = [
      ['disk', 'on disk'],
      ['memory', 'in memory only'],
    ]
    return [
      title,
      form(
        submit,
        h(
          'fieldset',
          field('Name', {name: 'stream', required: true}),
          choice(
            'Namespace',
            'namespace',
            namespaces.map(name => [name]),
            'default',
          ),
          choice('Storage', 'storage', storages, 'disk', ({target}) => page.update('storage', target.value)),
        ),
        settingFields(defaults),
        h('button', {id: 'save'}, 'Create the stream'),
      ),
    ]
  },
}

async function saveSettings(page, values) {
  const {details, params} = page
  const body = changesOf(details, values)
  if (body.retention || body.compaction) {
    // The request is based on the limits that the form has loaded.
    const limitsOf = s => JSON.stringify([s.retention, s.compaction?.policy])
    const current = await fetchStream(page)
    if (current.incarnation === details.incarnation && limitsOf(current) !== limitsOf(details))
      throw new Error('The retention was changed after this form was loaded. Reload the page')
  }
  const question = {
    title: `Change the stream ${params.stream}?`,
    consequences: growthWarnings(details, body),
    withLosses: ['The new settings also apply to all later records. This cannot be undone.'],
    verb: 'Change',
  }
  const options = {method: 'PATCH', body, params: {incarnation: details.incarnation}}
  if (await sendConfirmed(streamPath(page), options, question)) location.hash = href('stream', {stream: params.stream})
}

export const editStream = {
  select: page => parseName(page.params.stream),
  load: page => page.may.change && page.poll('details', () => fetchStream(page)),
  view(page) {
    const {stream} = page.params
    return [
      heading('h1', link('stream', {stream}, stream), 'settings'),
      !page.may.change && permissionRequired('Changing this stream', 'stream.manage'),
      page.details &&
        form(
          values => page.runAction('saved', () => saveSettings(page, values)),
          settingFields(page.details),
          h('button', {id: 'save'}, 'Save'),
          h('a.button', {href: href('stream', {stream})}, 'Cancel'),
        ),
    ]
  },
}
