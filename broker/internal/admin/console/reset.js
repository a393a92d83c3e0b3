// The page that resets the offsets of a native or Kafka group on one stream. It sends the offsets of the preview
// back to the broker, so it applies exactly those offsets even if records have arrived meanwhile.

import {fetchJSON, queryString, rawOffset} from './api.js'
import {groupPath} from './messages.js'
import {emptyCell, isKafkaGroup} from './metrics.js'
import {
  choice,
  confirmAction,
  definitionList,
  field,
  form,
  formatCount,
  formatNumber,
  h,
  heading,
  link,
  parseName,
  parseTimeField,
  permissionRequired,
  rowsPerPage,
  table,
} from './ui.js'

// shardsPerRequest keeps a request within the broker's limits for a body.
const shardsPerRequest = 400

const targets = [
  ['earliest', 'the oldest record'],
  ['latest', 'the end'],
  ['time', 'a time'],
  ['offset', 'an offset'],
]

const shardNoun = page => (isKafkaGroup(page.params.group) ? 'Partition' : 'Shard')
const total = (shards, field) => formatCount(shards.reduce((sum, s) => sum + s[field], 0), 'record')

function loadPreview(page, {target, time, offset, shard}) {
  const start = target === 'earliest' || target === 'latest' ? target : ''
  const edits = page.edits
  page.applied = undefined
  page.errors.delete('applied')
  page.previewSkip = 0
  page.runAction('preview', async () => {
    const preview = await fetchJSON(
      `${groupPath(page)}/reset` + queryString({start, offset, shard, time: parseTimeField(time)}),
    )
    if (page.edits !== edits) return undefined
    return {...preview, shards: preview.shards.map(s => ({shard: 0, new_offset: '0', ...s}))}
  })
}

function targetForm(page) {
  // A preview disappears when its form changes, so that the two always agree.
  const oninput = ({target}) => {
    page.edits = (page.edits ?? 0) + 1
    if (target.name === 'target') page.target = target.value
    page.update('preview', undefined)
  }
  const digits = {inputmode: 'numeric', pattern: '\\d*', oninput}
  return form(
    values => loadPreview(page, values),
    choice('Move the group to', 'target', targets, 'earliest', oninput),
    page.target === 'time' &&
      field('Append time, UTC', {name: 'time', type: 'datetime-local', step: 1, required: true, oninput}),
    page.target === 'offset' && field('Offset', {name: 'offset', required: true, ...digits}),
    field(shardNoun(page), {name: 'shard', placeholder: 'all', ...digits}),
    h('button', {id: 'preview'}, 'Preview'),
  )
}

async function apply(page, ignoresMoves) {
  const {incarnation, shards} = page.preview,
    {group, stream} = page.params,
    noun = shardNoun(page).toLowerCase()
  const agreed = await confirmAction({
    title: `Reset ${group} on ${stream}?`,
    consequences: [
      `The group skips ${total(shards, 'skipped')} and receives ${total(shards, 'repeated')} again.`,
      shards.some(s => s.current_offset === undefined) &&
        'In a partition without a committed offset, every record counts as unread.',
      ignoresMoves && 'These numbers change if the group has moved since the preview.',
      !isKafkaGroup(group) && 'Its consumers lose their leases. Its dead letters are kept.',
    ],
    verb: 'Reset',
  })
  if (!agreed) return undefined
  const resets = shards.map(s => ({
    shard: s.shard,
    current_offset: s.current_offset && rawOffset(s.current_offset),
    new_offset: rawOffset(s.new_offset),
  }))
  for (let done = 0; done < resets.length; done += shardsPerRequest) {
    const body = {shards: resets.slice(done, done + shardsPerRequest), ignore_current_offsets: ignoresMoves}
    await fetchJSON(`${groupPath(page)}/reset` + queryString({incarnation}), {body}).catch(error => {
      if (done) error.message = `The first ${formatCount(done, noun)} were reset; then: ${error.message}`
      throw error
    })
  }
  page.preview = undefined
  return `Reset ${formatCount(shards.length, noun)}.`
}

// previewPager is like pager, but does not navigate, which would discard the preview.
function previewPager(page, count) {
  const from = page.previewSkip,
    to = Math.min(from + rowsPerPage, count)
  const button = (text, skip, disabled) =>
    h('button', {disabled, onclick: () => page.update('previewSkip', skip)}, text)
  return (
    count > rowsPerPage &&
    h(
      'div.row.soft',
      h('span', `${formatNumber(from + 1)} to ${formatNumber(to)} of ${formatNumber(count)}`),
      button('Previous', from - rowsPerPage, from === 0),
      button('Next', to, to === count),
    )
  )
}

function previewView(page) {
  const {members, shards} = page.preview,
    isKafka = isKafkaGroup(page.params.group)
  return [
    h('h2', 'Preview'),
    definitionList([
      ['Skipped', total(shards, 'skipped')],
      ['Repeated', total(shards, 'repeated')],
      ['Members', formatNumber(members)],
    ]),
    !isKafka && h('p.soft', 'While the group has unsettled records, the number of repeated records is an upper limit.'),
    isKafka && members > 0
      ? h(
          'p.soon',
          {role: 'alert'},
          'The group has active members, which would overwrite the new offsets. ',
          'Stop all its consumers, wait until its state is Empty, and preview again.',
        )
      : form(
          ({ignore_moves}) => page.runAction('applied', () => apply(page, !!ignore_moves)),
          !isKafka &&
            h('label', h('input', {type: 'checkbox', name: 'ignore_moves'}), 'Apply even if the group has moved meanwhile'),
          h('button', {id: 'apply'}, 'Apply these offsets'),
        ),
    table(
      'changes',
      [
        [shardNoun(page), 'left', s => s.shard],
        ['Current offset', 'offset', s => s.current_offset ?? emptyCell()],
        ['New offset', 'offset', s => s.new_offset],
        ['Skipped', 'offset', s => formatNumber(s.skipped)],
        ['Repeated', 'offset', s => formatNumber(s.repeated)],
      ],
      shards.slice(page.previewSkip, page.previewSkip + rowsPerPage),
      s => s.shard,
    ),
    previewPager(page, shards.length),
  ]
}

export const reset = {
  select: page => parseName(page.params.stream),
  view(page) {
    const {stream, group} = page.params
    return [
      heading('h1', link('group', {stream, group}, h('bdi', group)), ['reset offsets on ', link('stream', {stream}, stream)]),
      page.may.reset ? targetForm(page) : permissionRequired('Resetting this group', 'group.manage'),
      h('p', {role: 'status'}, page.applied && [page.applied, ' ', link('group', {stream, group}, 'View the group')]),
      page.preview && previewView(page),
    ]
  },
}
