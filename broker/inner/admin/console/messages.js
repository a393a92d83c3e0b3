// The records of a stream: a page of them, a live tail, a single one, and a form to publish.

import {ask, query, request} from './api.js'
import {streamTable} from './metrics.js'
import {finder, listed} from './pages.js'
import {
  amount, choice, count, empty, facts, field, form, fromField, h, heading, link, name, number, pager, parseName, size,
  table, timeField,
} from './ui.js'

// tailRows bounds what a live tail keeps.
const tailRows = 200

function pathOf(page) {
  const [tenant, namespace, stream] = Object.values(parseName(page.params.stream)).map(encodeURIComponent)
  return `/v1/tenants/${tenant}/namespaces/${namespace}/streams/${stream}/records`
}

const decode = base64 => Uint8Array.from(atob(base64), c => c.charCodeAt(0))
const bytesOf = r => r.payload_base64 ? decode(r.payload_base64) : new TextEncoder().encode(r.payload)
const textOf = r => r.payload ?? new TextDecoder().decode(bytesOf(r))
const hex = bytes => Array.from(bytes, b => b.toString(16).padStart(2, '0')).join(' ')
const keyOf = r => r.key_base64 ? hex(decode(r.key_base64)) : r.key ?? ''
const timeOf = r => new Date(r.time).toISOString().slice(0, -1).split('T')

function hexDump(bytes) {
  return Array.from({length: Math.ceil(bytes.length / 16)}, (_, line) => {
    const row = bytes.subarray(16 * line, 16 * line + 16), letters = String.fromCharCode(...row).replace(/[^ -~]/g, '.')
    return `${(16 * line).toString(16).padStart(8, '0')}  ${hex(row).padEnd(47)}  ${letters}`
  }).join('\n')
}

// indented returns JSON with one value on a line, undefined for other text. It moves white space only: to parse and
// write it would round large numbers and drop repeated names.
function indented(text) {
  try {
    JSON.parse(text)
  } catch {
    return undefined
  }
  let depth = 0
  const line = step => '\n' + '  '.repeat(Math.min(depth += step, 16))
  return text.replace(/"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, token => {
    if (token === '{' || token === '[') return token + line(1)
    if (token === '}' || token === ']') return line(-1) + token
    return {',': ',' + line(0), ':': ': '}[token] ?? token.trim()
  })
}

function searchForm(page) {
  const {stream, as, live, ...given} = page.params
  const input = (label, name, more) => field(label, {name, value: given[name], ...more})
  const digits = {inputmode: 'numeric', pattern: '\\d*'}
  const submit = ({offset, time, ...values}) =>
    page.go({stream, as, ...values, ...!values.live && {offset, time: fromField(time)}})
  return form(submit,
    input('Shard', 'shard', {...digits, placeholder: 'all'}), input('From offset', 'offset', digits),
    timeField('From time, UTC', 'time', given.time), input('Key', 'key'), input('Contains', 'find'),
    h('button', 'Show'), h('button', {name: 'live', value: !live && 1}, live ? 'Stop' : 'Live tail'))
}

// extent says what was looked at and what was not, so that an empty list is not taken for an empty stream.
function extent(page) {
  const {items, scanned, remaining, trimmed, next_cursor: cursor} = page.records, {live, offset, time, key, find} = page.params
  const [first, further] = offset || time ? ['oldest', 'newer'] : ['newest', 'older']
  if (live) return h('span', 'Live, newest first.', remaining > 0 && ` Skipped to keep up: ${count(remaining, 'record')}.`)
  return [
    h('span',
      key || find ? `${number(items.length)} found in ${count(scanned, 'record')}` : count(items.length, 'record'),
      key && !page.params.shard && ' of the key’s shard', `, ${first} first.`,
      trimmed > 0 && ` No longer kept: ${count(trimmed, 'record')}.`),
    cursor && choice(page, {cursor}, `${key || find ? 'Search' : 'Go'} on: ${number(remaining)} ${further}`),
  ]
}

function recordTable(page) {
  const {stream, as} = page.params
  const preview = r =>
    as === 'hex' || !as && r.payload_base64 ? hex(bytesOf(r).subarray(0, 48)) : textOf(r).slice(0, 160)
  const open = (r, text) => link('record', {stream, shard: r.shard, offset: r.offset, as}, text)
  return [
    h('div.row.soft', h('p.row', extent(page)), formats(page, as, {text: 'Text', hex: 'Hex'})),
    table('records', [
      ['Time, UTC', 'left', r => open(r, [h('span.unit.medium', timeOf(r)[0], ' '), timeOf(r)[1]])],
      ['Shard', 'medium', r => r.shard],
      ['Offset', 'medium', r => r.offset],
      ['Key', 'left medium', r => name(keyOf(r).slice(0, 300), 'clip')],
      ['Payload', 'left payload', r => open(r, h('code', preview(r)))],
      ['Size', 'medium', r => amount(size(r.bytes))],
    ], page.records.items, r => [r.shard, r.offset]),
  ]
}

const formats = (page, chosen, titles) =>
  h('nav.end', Object.entries(titles).map(([as, title]) => choice(page, {as}, title, as === chosen)))

function publishForm(page) {
  const {stream, live} = page.params, ack = page.published
  const submit = ({key, payload}) => page.act('published', async () => {
    const position = await ask(pathOf(page), {body: {key: key || undefined, payload}})
    if (!live) messages.load(page)
    return position
  })
  return h('details', {id: 'publish'}, h('summary.soft', '+ Publish a record'),
    form(submit, h('label', 'Payload', h('textarea', {name: 'payload', rows: 4, spellcheck: 'false'})),
      field('Key', {name: 'key'}), h('button', `Publish to ${stream}`)),
    h('p', {role: 'status'},
      ack && link('record', {stream, ...ack}, `Acknowledged: shard ${ack.shard}, offset ${ack.offset}`)))
}

const mayNotRead = () => empty('You may not read this stream. The role subscriber may: ',
  h('code', 'felix access grant NAME subscriber'))

export const messages = {
  sort: 'in',
  select: page => page.params.stream ? {...parseName(page.params.stream), limit: 1} : listed(page),
  load(page) {
    const {stream, live, as, ...search} = page.params, path = pathOf(page) + query(search)
    if (!stream || !page.may.read) return
    if (!live) return page.keep('records', () => ask(path))
    page.follow('records', path, (event, have) => ({
      items: [...event.items, ...have?.items ?? []].slice(0, tailRows),
      remaining: have ? have.remaining + event.remaining + event.trimmed : 0,
    }))
  },
  view(page) {
    const {status, params: {stream}} = page
    if (!stream) {
      return [heading('h1', 'Messages', 'of which stream?'), finder(page), streamTable(status, 'messages', page),
        pager(page, status.stream_count)]
    }
    const inMemory = status.streams[0]?.durable === false
    return [
      heading('h1', link('stream', {stream}, stream),
        inMemory && 'in memory: it keeps its newest records only, and not the keys of whole batches'),
      page.may.read ? searchForm(page) : mayNotRead(), page.may.publish && publishForm(page),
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

// shown writes a payload in a format, or in the one that suits it.
function shown(r, as) {
  const json = indented(textOf(r))
  as ??= json ? 'json' : r.payload_base64 ? 'hex' : 'text'
  if (as === 'json') return {as, text: json ?? 'This is no JSON, or not all of it.'}
  return {as, text: as === 'hex' ? hexDump(bytesOf(r)) : textOf(r)}
}

export const record = {
  load: page => page.may.read && page.keep('record', async () => {
    const {shard, offset, as} = page.params, [r] = (await ask(pathOf(page) + query({shard, offset, limit: 1}))).items
    return r && r.offset === offset ? {...r, ...shown(r, as)} : null
  }),
  view(page) {
    const {stream, shard, offset} = page.params, r = page.record
    return [
      heading('h1', link('messages', {stream}, stream), `shard ${shard}, offset ${offset}`),
      !page.may.read && mayNotRead(), r === null && empty('The shard has no such record, not yet or no more.'),
      r && [
        facts([
          ['Time', `${timeOf(r).join(' ')} UTC`], ['Key', keyOf(r)], ['Publisher', r.publisher],
          ['Size', [count(r.bytes, 'byte'), r.truncated && `; the first ${size(bytesOf(r).length)} are shown`]],
          ...Object.entries(r.headers ?? {}).map(([header, value]) => [h('code', header), h('bdi', value)]),
          ...Object.entries(r.headers_base64 ?? {}).map(([header, value]) => [h('code', header), h('bdi', hex(decode(value)))]),
        ]),
        h('div.row', h('button', {onclick: () => page.act('saved', () => download(page, r))}, 'Download'),
          h('p', link('messages', {stream, shard, offset}, 'The records from here on')),
          formats(page, r.as, {text: 'Text', json: 'JSON', hex: 'Hex'})),
        h(r.as === 'hex' ? 'pre.hex' : 'pre', r.text),
      ],
    ]
  },
}
