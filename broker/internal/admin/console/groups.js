// Pages for consumer groups: a list with one row per group, and a single group with its dead letters.

import {fetchJSON, queryString, rawOffset, request} from './api.js'
import {sendConfirmed} from './impact.js'
import {kafkaGroupView, loadKafkaGroup} from './kafka_group.js'
import {formatPayload, groupPath, headerPairs, keyOf, payloadPreview} from './messages.js'
import {groupTable, isKafkaGroup, oldestAge} from './metrics.js'
import {listParams, searchBox} from './pages.js'
import {problemGroups} from './problems.js'
import {
  definitionList,
  emptyMessage,
  formatCount,
  formatNumber,
  h,
  heading,
  href,
  isoTime,
  link,
  nameElement,
  pager,
  paramLink,
  parseName,
  refreshMillisFor,
  rowOffset,
  streamName,
  table,
  visibleRows,
} from './ui.js'

export const groups = {
  sort: 'lag',
  select: page => ({...listParams(page), groups: true}),
  view: page => [
    heading('h1', 'Consumer groups', formatNumber(page.status.subscriber_count)),
    searchBox(page),
    groupTable(page.status, page),
    pager(page, page.status.subscriber_count),
  ],
}

// maxShownPayloadChars limits the part of a dead letter's payload that is formatted. It is a multiple of 4, so
// that a truncated base64 text stays valid.
const maxShownPayloadChars = 64 * 1024

const reasons = {
  attempts: 'all attempts failed',
  consumer: 'rejected by a consumer',
  too_large: 'too large to deliver',
}

const letterID = letter => `${letter.shard}/${letter.offset}`
const timeOf = time => time && isoTime(time).slice(0, 19).replace('T', ' ')

// shorten truncates the payload of a dead letter. A dead letter that cannot be read has no payload.
const shorten = ({payload, payload_base64: base64, ...letter}) => ({
  ...letter,
  payload: base64 ? undefined : (payload ?? '').slice(0, maxShownPayloadChars),
  payload_base64: base64?.slice(0, maxShownPayloadChars),
  truncated: (base64 ?? payload ?? '').length > maxShownPayloadChars,
})

// loadDeadLetters reads the current page of dead letters. This reads records and counts against the tenant's
// quota, so it is not repeated automatically.
const loadDeadLetters = page =>
  page.poll('letters', async () => {
    const list = await fetchJSON(`${groupPath(page)}/dead-letters` + queryString({cursor: page.params.cursor}))
    return {...list, items: list.items.map(shorten)}
  })

// changeDeadLetters redrives or discards a dead letter, or all dead letters if letter is omitted. The group can have
// more dead letters than the page lists, so the broker counts them.
function changeDeadLetters(page, verb, letter) {
  const subject = letter ? `the dead letter at offset ${letter.offset} of shard ${letter.shard}` : 'all dead letters'
  const isDiscard = verb === 'discard',
    title = isDiscard ? 'Discard' : 'Redrive'
  const question = {
    title: `${title} ${subject}?`,
    withLosses: [!letter && 'That includes those that this page does not list.', isDiscard && 'This cannot be undone.'],
    verb: title,
  }
  page.runAction('changed', async () => {
    const path = `${groupPath(page)}/dead-letters/${verb}`,
      body = letter ? {shard: letter.shard, offset: rawOffset(letter.offset)} : {all: true}
    const sent = letter && !isDiscard ? request(path, {body}) : sendConfirmed(path, {body}, question)
    const response = await sent.finally(() => {
      page.inspected = undefined
      loadDeadLetters(page)
    })
    if (!response) return undefined
    const {changed} = await response.json()
    return `${isDiscard ? 'Discarded' : 'Redrove'} ${formatCount(changed, 'dead letter')}.`
  })
}

const changeButtons = (page, letter) =>
  Object.entries({redrive: 'Redrive', discard: 'Discard'}).map(
    ([verb, title]) =>
      page.may[verb] &&
      h(
        'button',
        {class: verb, onclick: () => changeDeadLetters(page, verb, letter)},
        letter ? title : `${title} all`,
      ),
  )

function deadLetterDetails(page, letter) {
  const {as, text} = formatPayload(letter)
  return h(
    'section.details',
    {'data-key': letterID(letter)},
    definitionList([
      ['Reason', reasons[letter.reason] ?? 'the record cannot be read'],
      ['Attempts', letter.attempts],
      ['Dead-lettered', letter.time && `${timeOf(letter.time)} UTC`],
      ['Published', letter.appended && `${timeOf(letter.appended)} UTC`],
      ['Publisher', letter.publisher],
      ['Key', keyOf(letter) && h('bdi', keyOf(letter))],
      ...headerPairs(letter),
    ]),
    text && h(as === 'hex' ? 'pre.hex' : 'pre', text),
    letter.truncated &&
      h('p.soft', 'The payload is truncated. ', h('code', 'felix group dead-letters ls -o json'), ' prints all of it.'),
    h('div.row', changeButtons(page, letter)),
  )
}

function deadLetterTable(page) {
  const isOpen = letter => page.inspected === letterID(letter)
  const toggle = letter => {
    const next = isOpen(letter) ? undefined : letterID(letter)
    page.runAction('inspected', async () => next)
  }
  const list = table(
    'dead-letters',
    [
      ['Time, UTC', 'left medium', letter => timeOf(letter.time)],
      ['Shard', 'medium', letter => letter.shard],
      ['Offset', '', letter => letter.offset],
      ['Key', 'left medium', letter => nameElement(keyOf(letter).slice(0, 300), 'clip')],
      ['Reason', 'left wide', letter => reasons[letter.reason] ?? 'unreadable'],
      ['Payload', 'left payload', letter => h('code', payloadPreview(letter))],
      [
        '',
        '',
        letter =>
          h(
            'button.inspect',
            {'aria-expanded': String(isOpen(letter)), onclick: () => toggle(letter)},
            isOpen(letter) ? 'Close' : 'Inspect',
          ),
      ],
    ],
    visibleRows(page, page.letters.items),
    letterID,
  )
  const index = visibleRows(page, page.letters.items).findIndex(isOpen)
  if (index >= 0) {
    const details = deadLetterDetails(page, page.letters.items[rowOffset(page) + index])
    list.tBodies[0].rows[index].after(h('tr', {'data-key': 'details'}, h('td.text', {colspan: 7}, details)))
  }
  return list
}

function deadLetters(page) {
  const {items, next_cursor: cursor} = page.letters
  return [
    h(
      'div.row',
      h('button', {id: 'refresh', onclick: () => loadDeadLetters(page)}, 'Refresh'),
      items.length > 0 && changeButtons(page),
      h('span.soft', {role: 'status'}, page.changed),
    ),
    items.length ? deadLetterTable(page) : emptyMessage('No dead letters.'),
    pager(page, items.length),
    (cursor || page.params.cursor) &&
      h(
        'p.row.soft',
        page.params.cursor && paramLink(page, {cursor: '', skip: ''}, 'First dead letters'),
        cursor && paramLink(page, {cursor, skip: ''}, 'More dead letters'),
      ),
  ]
}

function groupSummary(g) {
  const records = count => formatCount(count ?? 0, 'record')
  const blocks = g.on_dead_letter === 'block' ? '; a dead letter blocks its key' : ''
  return definitionList([
    ['Members', formatNumber(g.members ?? 0)],
    ['Ordering', (g.ordering ?? 'none') + blocks],
    ['Record lag', records(g.lag)],
    ['In flight', records(g.in_flight)],
    ['Delayed', records(g.delayed)],
    ['Blocked by key', g.ordering && records(g.key_blocked)],
    ['To redeliver', records(g.awaiting_redelivery)],
    ['Lost', g.lost > 0 && records(g.lost)],
    ['Attempts', g.max_attempts && `at most ${g.max_attempts}`],
    ['Retry delays', g.retry_delays?.join(', ')],
    ['Lease', g.lease],
    ['Limit', g.max_in_flight && `${records(g.max_in_flight)} in flight per shard`],
  ])
}

const nativeGroupDetails = page => [
  groupSummary(page.state),
  page.may.reset &&
    h(
      'div.row',
      h('a.button.reset', {href: href('reset', {stream: page.params.stream, group: page.params.group})}, 'Reset offsets'),
    ),
  heading('h2', 'Dead letters', formatNumber(page.state.dead_letters)),
  page.letters && deadLetters(page),
  heading('h2', 'Shards', formatNumber(page.state.shards.length)),
  groupShardTable(page),
  pager(page, page.state.shards.length, 'shards'),
]

function groupShardTable(page) {
  const {status, state} = page
  const count = field => s => formatNumber(s[field] ?? 0)
  return table(
    'shards',
    [
      ['Shard', 'left', s => s.shard],
      ['Record lag', 'wrap', count('lag')],
      ['In flight', '', count('in_flight')],
      ['Delayed', 'medium', count('delayed')],
      ['Blocked', 'medium', count('key_blocked')],
      ['Oldest unsettled', 'medium', oldestAge(status)],
      ['Dead letters', '', count('dead_letters')],
    ],
    visibleRows(page, state.shards, 'shards'),
    s => s.shard,
  )
}

export const group = {
  select: page => parseName(page.params.stream),
  load(page) {
    if (isKafkaGroup(page.params.group)) return loadKafkaGroup(page)
    page.poll('state', () => fetchJSON(groupPath(page)), () => refreshMillisFor(page.state?.shards.length))
    loadDeadLetters(page)
  },
  view(page) {
    const {stream, group} = page.params
    if (isKafkaGroup(group)) return kafkaGroupView(page)
    return [
      heading('h1', h('bdi', group), ['consumer group of ', link('stream', {stream}, stream)]),
      problemGroups(
        page,
        page.status.problems.filter(p => streamName(p) === stream && p.subscriber === group),
      ),
      page.state && nativeGroupDetails(page),
    ]
  },
}
