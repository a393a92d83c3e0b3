// Pages for a stream's records: a searchable list, a live tail, a single record and a publish form.

import {fetchJSON, queryString, request} from './api.js'
import {streamTable} from './metrics.js'
import {listParams, searchBox} from './pages.js'
import {
  definitionList,
  emptyMessage,
  field,
  form,
  formatBytes,
  formatCount,
  formatNumber,
  h,
  heading,
  link,
  nameElement,
  pager,
  paramLink,
  parseName,
  parseTimeField,
  table,
  timeField,
  withUnit,
} from './ui.js'

// maxTailRows limits the number of records that a live tail keeps.
const maxTailRows = 200

export const namespacePath = ({tenant_id, namespace}) =>
  `/v1/tenants/${encodeURIComponent(tenant_id)}/namespaces/${encodeURIComponent(namespace)}`

export function streamPath(page) {
  const name = parseName(page.params.stream)
  return `${namespacePath(name)}/streams/${encodeURIComponent(name.stream)}`
}

export const groupPath = page => `${streamPath(page)}/groups/${encodeURIComponent(page.params.group)}`

const pathOf = page => `${streamPath(page)}/records`

const decode = base64 => Uint8Array.from(atob(base64), c => c.charCodeAt(0))
const bytesOf = r => (r.payload_base64 ? decode(r.payload_base64) : new TextEncoder().encode(r.payload))
const textOf = r => r.payload ?? new TextDecoder().decode(bytesOf(r))
const hex = bytes => Array.from(bytes, b => b.toString(16).padStart(2, '0')).join(' ')
export const keyOf = r => (r.key_base64 ? hex(decode(r.key_base64)) : (r.key ?? ''))
const timeOf = r => new Date(r.time).toISOString().slice(0, -1).split('T')

// payloadPreview returns the beginning of a payload. If as is not given, it detects the format.
export const payloadPreview = (r, as) =>
  r.null_payload
    ? '(null)'
    : as === 'hex' || (!as && r.payload_base64)
      ? hex(bytesOf(r).subarray(0, 48))
      : textOf(r).slice(0, 160)

// headerPairs returns a record's headers for a definitionList.
export const headerPairs = r => [
  ...Object.entries(r.headers ?? {}).map(([header, value]) => [h('code', header), h('bdi', value)]),
  ...Object.entries(r.headers_base64 ?? {}).map(([header, value]) => [
    h('code', header),
    h('bdi', hex(decode(value))),
  ]),
  ...(r.null_headers ?? []).map(header => [h('code', header), '(null)']),
]

function hexDump(bytes) {
  return Array.from({length: Math.ceil(bytes.length / 16)}, (_, line) => {
    const row = bytes.subarray(16 * line, 16 * line + 16),
      letters = String.fromCharCode(...row).replace(/[^ -~]/g, '.')
    return `${(16 * line).toString(16).padStart(8, '0')}  ${hex(row).padEnd(47)}  ${letters}`
  }).join('\n')
}

// indentJSON pretty-prints JSON, or returns undefined if text is not JSON. It changes only whitespace,
// because parsing and re-encoding would round large numbers and drop duplicate keys.
function indentJSON(text) {
  try {
    JSON.parse(text)
  } catch {
    return undefined
  }
  let depth = 0
  const line = step => '\n' + '  '.repeat(Math.min((depth += step), 16))
  return text.replace(/"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, token => {
    if (token === '{' || token === '[') return token + line(1)
    if (token === '}' || token === ']') return line(-1) + token
    return {',': ',' + line(0), ':': ': '}[token] ?? token.trim()
  })
}

function searchForm(page) {
  const {stream, as, live, publish, ...given} = page.params
  const input = (label, name, more) => field(label, {name, value: given[name], ...more})
  const digits = {inputmode: 'numeric', pattern: '\\d*'}
  const submit = ({offset, time, ...values}) =>
    page.navigate({stream, as, ...values, ...(!values.live && {offset, time: parseTimeField(time)})})
  return form(
    submit,
    input('Shard', 'shard', {...digits, placeholder: 'all'}),
    input('From offset', 'offset', digits),
    timeField('From time, UTC', 'time', given.time),
    input('Key', 'key'),
    input('Contains', 'find'),
    h('button', 'Show'),
    h('button', {name: 'live', value: !live && 1}, live ? 'Stop' : 'Live tail'),
  )
}

// scanSummary describes which records were scanned, so that an empty result is not mistaken for an empty
// stream.
function scanSummary(page) {
  const {items, scanned, remaining, trimmed, next_cursor: cursor} = page.records,
    {live, offset, time, key, find} = page.params
  const [first, direction] = offset || time ? ['oldest', 'newer'] : ['newest', 'older']
  if (live)
    return h(
      'span',
      'Live, newest first.',
      remaining > 0 && ` Skipped to keep up: ${formatCount(remaining, 'record')}.`,
    )
  return [
    h(
      'span',
      key || find
        ? `${formatNumber(items.length)} found in ${formatCount(scanned, 'record')}`
        : formatCount(items.length, 'record'),
      `, ${first} first.`,
      trimmed > 0 && ` Removed by retention: ${formatCount(trimmed, 'record')}.`,
    ),
    cursor &&
      paramLink(
        page,
        {cursor},
        `Continue${key || find ? ' search' : ''}: ${formatNumber(remaining)} ${direction}`,
      ),
  ]
}

function recordTable(page) {
  const {stream, as} = page.params
  const open = (r, text) => link('record', {stream, shard: r.shard, offset: r.offset, as}, text)
  return [
    h('div.row.soft', h('p.row', scanSummary(page)), formatLinks(page, as, {text: 'Text', hex: 'Hex'})),
    table(
      'records',
      [
        ['Time, UTC', 'left', r => open(r, [h('span.unit.medium', timeOf(r)[0], ' '), timeOf(r)[1]])],
        ['Shard', 'medium', r => r.shard],
        ['Offset', 'medium', r => r.offset],
        ['Key', 'left medium', r => nameElement(keyOf(r).slice(0, 300), 'clip')],
        ['Payload', 'left payload', r => open(r, h('code', payloadPreview(r, as)))],
        ['Size', 'medium', r => withUnit(formatBytes(r.bytes))],
      ],
      page.records.items,
      r => [r.shard, r.offset],
    ),
  ]
}

const formatLinks = (page, chosen, titles) =>
  h(
    'nav.end',
    Object.entries(titles).map(([as, title]) => paramLink(page, {as}, title, as === chosen)),
  )

// parseHeaders converts lines of the form name=value to an object.
function parseHeaders(text) {
  const headers = new Map()
  for (const line of text.split(/\r?\n/).filter(Boolean)) {
    const [, name, value] = line.match(/^([^=]+)=(.*)/s) ?? []
    if (!name || headers.has(name)) throw new Error(`Invalid header "${line}". Give name=value, and each name once`)
    headers.set(name, value)
  }
  return Object.fromEntries(headers)
}

function publishForm(page) {
  const {stream, live} = page.params,
    ack = page.published
  const submit = ({key, payload, to_shard: shard, headers}) =>
    page.runAction('published', async () => {
      const body = {key: key || undefined, payload, shard: shard ? +shard : undefined, headers: parseHeaders(headers)}
      const position = await fetchJSON(pathOf(page), {body})
      if (!live) messages.load(page)
      return position
    })
  return h(
    'details',
    {id: 'publish', open: !!page.params.publish},
    h('summary.soft', '+ Publish a record'),
    form(
      submit,
      h('label', 'Payload', h('textarea', {name: 'payload', rows: 4, spellcheck: 'false'})),
      field('Key', {name: 'key'}),
      field('Shard', {name: 'to_shard', inputmode: 'numeric', pattern: '\\d*', placeholder: 'by key'}),
      h('label', 'Headers, one name=value per line', h('textarea', {name: 'headers', rows: 2, spellcheck: 'false'})),
      h('button', `Publish to ${stream}`),
    ),
    h(
      'p',
      {role: 'status'},
      ack && link('record', {stream, ...ack}, `Acknowledged: shard ${ack.shard}, offset ${ack.offset}`),
    ),
  )
}

const readForbidden = () =>
  emptyMessage(
    'Reading this stream requires a role such as subscriber: ',
    h('code', 'felix access grant NAME subscriber'),
  )

export const messages = {
  sort: 'in',
  select: page => (page.params.stream ? {...parseName(page.params.stream), limit: 1} : listParams(page)),
  load(page) {
    const {stream, live, as, publish, ...search} = page.params,
      path = pathOf(page) + queryString(search)
    if (!stream || !page.may.read) return
    if (!live) return page.poll('records', () => fetchJSON(path))
    page.subscribe('records', path, (event, current) => ({
      items: [...event.items, ...(current?.items ?? [])].slice(0, maxTailRows),
      remaining: current ? current.remaining + event.remaining + event.trimmed : 0,
    }))
  },
  view(page) {
    const {
      status,
      params: {stream},
    } = page
    if (!stream) {
      return [
        heading('h1', 'Messages', 'select a stream'),
        searchBox(page),
        streamTable(status, 'messages', page),
        pager(page, status.stream_count),
      ]
    }
    const inMemory = status.streams[0]?.durable === false
    return [
      heading(
        'h1',
        link('stream', {stream}, stream),
        inMemory && 'in-memory stream: keeps only the newest records, without batch-level keys',
      ),
      page.may.read ? searchForm(page) : readForbidden(),
      page.may.publish && publishForm(page),
      page.records && recordTable(page),
    ]
  },
}

async function download(page, r) {
  const response = await request(`${pathOf(page)}/${r.shard}/${r.offset}/payload`)
  const href = URL.createObjectURL(await response.blob())
  h('a', {href, download: `${page.params.stream}-${r.shard}-${r.offset}.bin`}).click()
  URL.revokeObjectURL(href)
}

// formatPayload formats a payload as text, JSON or hex. If as is not given, it detects the format.
export function formatPayload(r, as) {
  const json = indentJSON(textOf(r))
  as ??= json ? 'json' : r.payload_base64 ? 'hex' : 'text'
  if (as === 'json') return {as, text: json ?? 'The payload is not valid JSON, or is truncated.'}
  return {as, text: as === 'hex' ? hexDump(bytesOf(r)) : textOf(r)}
}

export const record = {
  load: page =>
    page.may.read &&
    page.poll('record', async () => {
      const {shard, offset, as} = page.params,
        [r] = (await fetchJSON(pathOf(page) + queryString({shard, offset, limit: 1}))).items
      return r && r.offset === offset ? {...r, ...formatPayload(r, as)} : null
    }),
  view(page) {
    const {stream, shard, offset} = page.params,
      r = page.record
    return [
      heading('h1', link('messages', {stream}, stream), `shard ${shard}, offset ${offset}`),
      !page.may.read && readForbidden(),
      r === null && emptyMessage('This record does not exist yet, or has been deleted.'),
      r && [
        definitionList([
          ['Time', `${timeOf(r).join(' ')} UTC`],
          ['Key', keyOf(r)],
          ['Publisher', r.publisher],
          [
            'Size',
            [
              r.null_payload ? 'null value' : formatCount(r.bytes, 'byte'),
              r.truncated && `; the first ${formatBytes(bytesOf(r).length)} are shown`,
            ],
          ],
          ...headerPairs(r),
        ]),
        h(
          'div.row',
          h('button', {onclick: () => page.runAction('saved', () => download(page, r))}, 'Download'),
          h('p', link('messages', {stream, shard, offset}, 'Browse from this record')),
          formatLinks(page, r.as, {text: 'Text', json: 'JSON', hex: 'Hex'}),
        ),
        h(r.as === 'hex' ? 'pre.hex' : 'pre', r.text),
      ],
    ]
  },
}
