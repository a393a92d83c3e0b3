// The pages that show a status. app.js says what a kind of page has.

import {ask, query} from './api.js'
import {brokerTable, kept, plots, shardTable, stored, streamTable, subscriberTable} from './metrics.js'
import {problemGroups, problemList, summary} from './problems.js'
import {
  choice, count, duration, empty, facts, field, form, fromField, h, heading, href, iso, link, name, number, pager,
  pageRows, parseName, percent, rowsOf, size, skipOf, streamName, table, timeField,
} from './ui.js'

const day = 86400
const spans = {'15m': 900, '1h': 3600, '6h': 6 * 3600, '24h': day, '30d': 30 * day}

// loadHistory keeps the seconds before the status at hand, and the same of yesterday. Time is the broker's, since the
// browser's clock may be wrong.
function loadHistory(page, seconds, series) {
  const points = 91
  const before = ago => () => {
    const to = Math.max(0, Date.parse(page.status.time) - ago * 1000)
    return ask('/v1/history' + query({from: iso(Math.max(0, to - seconds * 1000)), to: iso(to), points, series}))
  }
  const everyMillis = !page.status.historical && Math.min(seconds / (points - 1), 60) * 1000
  page.keep('span', before(0), everyMillis)
  if (series) page.keep('yesterday', before(day), everyMillis)
}

// finder narrows a list while somebody types, without a step in the browser's history for each letter.
export function finder(page) {
  const oninput = ({target}) => location.replace(href(page.name, {...page.params, find: target.value, skip: ''}))
  return form(() => document.querySelector('td a')?.focus(),
    field('', {name: 'find', value: page.params.find, placeholder: 'Find', 'aria-label': 'Find', oninput}))
}

export const listed = page => ({find: page.params.find, sort: page.params.sort, offset: skipOf(page), limit: pageRows})

export const overview = {
  select: () => ({limit: 10}),
  load: page => loadHistory(page, spans['15m'], 'in,out,ack_p99,lag'),
  view(page) {
    const {status} = page, {stream_count: total, brokers} = status
    const unknown = status.historical && !status.problems.length && !Object.keys(status.metrics).length
    const top = [h('h1', unknown ? 'Nothing is recorded' : summary(status.problems)), problemGroups(page), plots(page)]
    if (status.historical) {
      return [top, h('p.row.soft', 'The history has no single streams or brokers.',
        link('history', page.params, 'All figures'))]
    }
    return [
      top, heading('h2', 'Streams', number(total)), streamTable(status, 'stream'),
      total > status.streams.length &&
        h('p.row.soft', 'These are the busiest.', link('streams', {}, `All ${number(total)}`)),
      brokers.length > 0 && [heading('h2', 'Brokers', brokers.length), brokerTable(status)],
    ]
  },
}

export const streams = {
  sort: 'in',
  select: listed,
  view: page => [
    heading('h1', 'Streams', number(page.status.stream_count)), finder(page), streamTable(page.status, 'stream', page),
    pager(page, page.status.stream_count),
  ],
}

export const stream = {
  select: page => ({...parseName(page.params.stream), limit: pageRows}),
  view(page) {
    const {status} = page, [s] = status.streams
    if (!s) return [h('h1', page.params.stream), empty('There is no such stream, or you may not see it.')]
    const stream = streamName(s)
    return [
      h('h1', stream), problemGroups(page, status.problems.filter(p => streamName(p) === stream)),
      facts([
        ['Published', `${number(s.in)} records/s, ${size(s.in_bytes)}/s`], ['Delivered', `${number(s.out)} records/s`],
        ['Stored', stored(status, s)], ['Kept', kept(s)],
      ]),
      h('p.row', link('messages', {stream}, 'Messages'), link('messages', {stream, live: 1}, 'Live tail')),
      heading('h2', 'Subscribers', number(status.subscriber_count)), subscriberTable(status),
      status.subscriber_count > pageRows && h('p.row.soft', link('subscribers', {find: stream}, 'All of them')),
      heading('h2', 'Shards', number(s.shards.length)), shardTable(status, s),
    ]
  },
}

export const subscribers = {
  sort: 'lag',
  select: listed,
  view: page => [
    heading('h1', 'Subscribers', number(page.status.subscriber_count)), finder(page),
    subscriberTable(page.status, page), pager(page, page.status.subscriber_count),
  ],
}

const brokerFacts = ({disk, cpu, udp, certificate, ...b}) => facts([
  ['version', `${b.version}, process ${b.pid}`],
  ['cores', b.core_loads?.map(percent).join(', ')],
  ['CPU', `${percent(cpu.stolen)} stolen, ${percent(cpu.throttled)} throttled`],
  ['memory', `${size(b.memory.bytes)} of ${size(b.memory.budget_bytes)}`],
  ['disk', [`${size(disk.free_bytes)} free in ${disk.path}`,
    disk.full_in_seconds && `, full in ${duration(disk.full_in_seconds)}`]],
  ['usual sync', disk.baseline_sync_seconds > 0 && duration(disk.baseline_sync_seconds)],
  ['biggest', disk.largest?.map(usage => `${streamName(usage)} ${size(usage.bytes)}`).join(', ')],
  ['UDP', `${percent(udp.dropped)} dropped, buffers of ${size(udp.buffer_bytes)}`],
  ['certificate', certificate.expires && `${certificate.file}, until ${certificate.expires.slice(0, 10)}`],
  ...(b.limits ?? []).map(limit => [limit.resource, `${number(limit.used)} of ${number(limit.max)}`]),
])

const forOperators = what => empty(`You may not see ${what}. The role operator may: `,
  h('code', 'felix access grant NAME operator'))

export const brokers = {
  view(page) {
    const {status} = page
    if (!status.brokers.length) return [h('h1', 'Brokers'), forOperators('brokers')]
    return [heading('h1', 'Brokers', status.brokers.length), brokerTable(status), status.brokers.map(b =>
      h('section', {'data-key': b.name}, heading('h2', b.name, b.name === status.self && 'serves this page'),
        problemGroups(page, status.problems.filter(p => p.broker === b.name)),
        b.version ? brokerFacts(b) : empty('It has sent no figures.')))]
  },
}

const spanOf = page => Object.keys(spans).find(span => span === page.params.span) ?? '1h'

export const history = {
  load: page => loadHistory(page, spans[spanOf(page)]),
  view(page) {
    const problems = page.span?.problems
    return [
      h('h1', 'History'),
      form(({at}) => page.go({span: page.params.span, at: fromField(at)}),
        timeField('Up to, UTC', 'at', page.params.at), h('button', 'Show'),
        h('nav.end', Object.entries(spans).map(([span, seconds]) =>
          choice(page, {span, skip: ''}, duration(seconds), span === spanOf(page))))),
      problems && [
        heading('h2', 'Problems', number(problems.length)),
        problemList(rowsOf(page, problems), page.status.time) || empty('None in this time.'),
        pager(page, problems.length),
      ],
      plots(page),
    ]
  },
}

const changes = (list, what) => [
  h('p', `${count(list?.length ?? 0, 'setting')} ${what}.`),
  facts((list ?? []).map(change => [change.key, `${change.from} → ${change.to}`])),
]

export const settings = {
  load: page => page.may.settings && page.keep('settings', () => ask('/v1/settings')),
  view(page) {
    if (!page.may.settings) return [h('h1', 'Settings'), forOperators('settings')]
    const find = (page.params.find ?? '').toLowerCase(), weight = s => 2 * !!s.pending + (s.origin !== 'default')
    const found = page.settings?.items.filter(s => `${s.key} ${s.help}`.toLowerCase().includes(find))
    const reload = () => page.act('reloaded', () => ask('/v1/reload', {method: 'POST'}).finally(() => this.load(page)))
    return [
      heading('h1', 'Settings', ['of ', name(page.status.self, '')]),
      problemGroups(page, page.status.problems.filter(p => p.code === 'config-not-applied')),
      h('div.row', finder(page),
        page.may.reload && h('button.end', {id: 'reload', onclick: reload}, 'Reload the configuration')),
      page.reloaded && [
        changes(page.reloaded.changed, 'changed'), changes(page.reloaded.pending_restart, 'waiting for a restart'),
        page.reloaded.notes?.map(note => h('p', note)),
      ],
      found && table('settings', [
        ['Name', 'text half', s => [s.key, h('small', s.help)]],
        ['Value', 'text name', s => [
          h('code', s.value || '–'), s.pending && h('small', `after a restart: ${s.pending}`),
          s.default && s.value !== s.default && h('small', `default: ${s.default}`),
        ]],
        ['From', 'text medium', s => h(s.origin === 'default' ? 'span.unit' : 'span', s.origin)],
        ['Changes by', 'medium', s => h('span.unit', s.reloadable ? 'reload' : 'restart')],
      ], found.sort((a, b) => weight(b) - weight(a)), s => s.key),
    ]
  },
}
