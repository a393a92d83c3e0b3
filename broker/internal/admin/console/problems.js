// Problem lists and help pages. Only the broker evaluates thresholds; this code displays the results.

import {fetchJSON} from './api.js'
import {
  definitionList,
  emptyMessage,
  formatCount,
  formatMoment,
  formatNumber,
  formatPercent,
  h,
  heading,
  isoTime,
  link,
  nameElement,
  pager,
  sanitize,
  streamName,
  visibleRows,
} from './ui.js'

export const worstSeverity = problems =>
  ['act-now', 'soon'].find(severity => problems.some(p => p.severity === severity))
export const problemSummary = problems =>
  problems.length ? formatCount(problems.length, 'problem') : 'No problems'

// severityOf returns the worst severity among the problems that have one of the codes and match all fields of
// about. It is the only source of color for a value.
export const severityOf = (status, codes, about = {}) =>
  worstSeverity(
    status.problems.filter(
      p => codes.includes(p.code) && Object.keys(about).every(field => p[field] === about[field]),
    ),
  )

function severityIcon(severity) {
  const title = severity.replace('-', ' ')
  return h('span', {class: severity, role: 'img', title}, severity === 'soon' ? '▲' : '●')
}

// highlightedText returns a problem's text with the object names and the first measured value highlighted.
function highlightedText(p) {
  const names = [p.subscriber, p.stream && streamName(p), p.broker].filter(Boolean).map(sanitize)
  const literals = names.map(text => text.replace(/[\\^$.*+?()[\]{}|]/g, '\\$&'))
  const value = String.raw`\d[\d.,]* (?:ms|s|min|h|d|%|\wiB)(?: \d+ (?:s|min|h))?`
  let values = 0
  return p.text
    .split(new RegExp(`(?<!\\S)(${[...literals, value].join('|')})(?![^\\s,:;])`))
    .map((part, i) => {
      if (i % 2 === 0) return part
      return names.includes(part)
        ? h('b', nameElement(part, 'clip'))
        : h('span', {class: !values++ && p.severity}, part)
    })
}

const withCode = text => text.split('`').map((part, i) => (i % 2 ? h('code', part) : part))

export const hotKeyList = keys =>
  keys.map((k, i) => [i > 0 && ', ', h('q', h('bdi', k.key)), ' ', formatPercent(k.share)])

export function copyCommand({currentTarget: button}) {
  getSelection().selectAllChildren(button) // allows a manual copy if clipboard access is denied
  navigator.clipboard?.writeText(button.textContent).catch(() => {})
}

// The subject of a subscription's problem also has a shard and an address.
const concernsGroup = p => p.subscriber && p.subject === `${streamName(p)} ${p.subscriber}`

function problemItem(p, now) {
  const when = p.until
    ? `${formatMoment(p.since, now)} to ${formatMoment(p.until, p.since)}`
    : `since ${formatMoment(p.since, now)}`
  return h(
    'li',
    {'data-code': p.code, 'data-key': [p.code, p.subject, p.since]},
    severityIcon(p.severity),
    h(
      'details',
      h(
        'summary',
        h('span', highlightedText(p)),
        h('span.impact', p.impact, p.keys && [' Hottest key: ', hotKeyList(p.keys.slice(0, 1)), '.']),
        p.advice && h('span.impact', withCode(p.advice)),
      ),
      p.evidence?.map(line => h('p', line)),
      p.cause && h('p', 'Probable cause: ', link('help', {code: p.cause}, p.cause), '.'),
      h(
        'p.row',
        link('help', {code: p.code}, `Help on ${p.code}`),
        link('overview', {at: isoTime(p.since)}, 'When it began'),
        p.stream && link('stream', {stream: streamName(p)}, 'View stream'),
        concernsGroup(p) && link('group', {stream: streamName(p), group: p.subscriber}, 'View group'),
      ),
    ),
    h('button.command', {title: 'Copy', onclick: copyCommand}, h('code', p.command)),
    h('time.when', {datetime: p.since}, when),
  )
}

export const problemList = (problems, now) =>
  problems.length > 0 &&
  h(
    'ul.problems',
    problems.map(p => problemItem(p, now)),
  )

// maxShownPerCode is how many problems of one code are shown in full when there are many.
const maxShownPerCode = 2

// problemGroups is like problemList, but collapses the excess problems of each code into a link, so that one
// code cannot push the others off the screen.
export function problemGroups(page, problems = page.status.problems) {
  return (
    problems.length > 0 &&
    h(
      'ul.problems',
      [...Map.groupBy(problems, p => p.code)].map(([code, group]) => {
        const rest = group.length > maxShownPerCode + 1 ? group.splice(maxShownPerCode) : []
        return [
          group.map(p => problemItem(p, page.status.time)),
          rest.length > 0 &&
            h(
              'li',
              {'data-key': code},
              severityIcon(worstSeverity(rest)),
              link(
                'help',
                {code, at: page.params.at},
                h('b', `${formatNumber(rest.length)} more`),
                ` of the kind ${code} →`,
              ),
            ),
        ]
      }),
    )
  )
}

// markdown renders the subset of Markdown that health.ProblemKind.HelpPage uses: paragraphs, code and a list of
// terms.
const markdown = text =>
  text
    .trim()
    .split('\n\n')
    .slice(1)
    .map(block =>
      block.startsWith('- ')
        ? definitionList(
            [...block.matchAll(/^- (.*?): (.*)/gm)].map(([, term, value]) => [term, withCode(value)]),
          )
        : h('p', withCode(block)),
    )

export const help = {
  load: page => page.poll('kinds', () => fetchJSON('/v1/problem-kinds')),
  view(page) {
    const kinds = page.kinds?.items ?? [],
      kind = kinds.find(k => k.code === page.params.code)
    if (!kind)
      return [
        h('h1', 'Help'),
        definitionList(kinds.map(({code, title}) => [code, link('help', {code}, title)])),
      ]
    const open = page.status.problems.filter(p => p.code === kind.code)
    return [
      heading('h1', kind.title, kind.code),
      h('div.prose', markdown(kind.page)),
      heading('h2', 'Problems of this kind', formatNumber(open.length)),
      problemList(visibleRows(page, open), page.status.time) || emptyMessage('None.'),
      pager(page, open.length),
    ]
  },
}
