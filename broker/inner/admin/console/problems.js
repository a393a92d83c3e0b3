// Problems, and their pages of help. The broker judges; nothing here compares a value with a limit.

import {ask} from './api.js'
import {
  count, empty, facts, h, heading, iso, link, moment, name, number, pager, percent, plain, rowsOf, streamName,
} from './ui.js'

export const worst = problems => ['act-now', 'soon'].find(severity => problems.some(p => p.severity === severity))
export const summary = problems => problems.length ? count(problems.length, 'problem') : 'No problems'

// tone returns the worst severity among the problems of some codes that have all fields of about. It is the only
// source of colour for a figure.
export const tone = (status, codes, about = {}) => worst(status.problems.filter(p =>
  codes.includes(p.code) && Object.keys(about).every(field => p[field] === about[field])))

function mark(severity) {
  const title = severity.replace('-', ' ')
  return h('span', {class: severity, role: 'img', title}, severity === 'soon' ? '▲' : '●')
}

// sentence sets off the names in a problem's text, and its first value.
function sentence(p) {
  const names = [p.subscriber, p.stream && streamName(p), p.broker].filter(Boolean).map(plain)
  const literals = names.map(text => text.replace(/[\\^$.*+?()[\]{}|]/g, '\\$&'))
  const value = String.raw`\d[\d.,]* (?:ms|s|min|h|d|%|\wiB)(?: \d+ (?:s|min|h))?`
  let values = 0
  return p.text.split(new RegExp(`(?<!\\S)(${[...literals, value].join('|')})(?![^\\s,:;])`)).map((part, i) => {
    if (i % 2 === 0) return part
    return names.includes(part) ? h('b', name(part, 'clip')) : h('span', {class: !values++ && p.severity}, part)
  })
}

const withCode = text => text.split('`').map((part, i) => i % 2 ? h('code', part) : part)

export const heaviest = keys => keys.map((k, i) => [i > 0 && ', ', h('q', h('bdi', k.key)), ' ', percent(k.share)])

function copy({currentTarget: button}) {
  getSelection().selectAllChildren(button) // shows what was taken, and is there to copy where the browser refuses
  navigator.clipboard?.writeText(button.textContent).catch(() => {})
}

function item(p, now) {
  const when = p.until ? `${moment(p.since, now)} to ${moment(p.until, p.since)}` : `since ${moment(p.since, now)}`
  return h('li', {'data-code': p.code, 'data-key': [p.code, p.subject, p.since]}, mark(p.severity),
    h('details',
      h('summary', h('span', sentence(p)),
        h('span.stake', p.impact, p.keys && [' Heaviest key: ', heaviest(p.keys.slice(0, 1)), '.']),
        p.advice && h('span.stake', withCode(p.advice))),
      p.evidence?.map(line => h('p', line)),
      p.cause && h('p', 'It may follow from ', link('help', {code: p.cause}, p.cause), '.'),
      h('p.row', link('help', {code: p.code}, `Help on ${p.code}`),
        link('overview', {at: iso(p.since)}, 'When it began'),
        p.stream && link('stream', {stream: streamName(p)}, 'The stream'))),
    h('button.command', {title: 'Copy', onclick: copy}, h('code', p.command)),
    h('time.when', {datetime: p.since}, when))
}

export const problemList = (problems, now) => problems.length > 0 && h('ul.problems', problems.map(p => item(p, now)))

// shownOfCode is how many problems of one code stand in full where there are many.
const shownOfCode = 2

// problemGroups is problemList with a count and a link for the rest of each code, so that no code pushes another out of
// sight.
export function problemGroups(page, problems = page.status.problems) {
  return problems.length > 0 && h('ul.problems', [...Map.groupBy(problems, p => p.code)].map(([code, group]) => {
    const rest = group.length > shownOfCode + 1 ? group.splice(shownOfCode) : []
    return [group.map(p => item(p, page.status.time)), rest.length > 0 && h('li', {'data-key': code}, mark(worst(rest)),
      link('help', {code, at: page.params.at}, h('b', `${number(rest.length)} more`), ` of the kind ${code} →`))]
  }))
}

// markdown shows what health.Kind.Page has: paragraphs, code, and a list of terms.
const markdown = text => text.trim().split('\n\n').slice(1).map(block => block.startsWith('- ')
  ? facts([...block.matchAll(/^- (.*?): (.*)/gm)].map(([, term, value]) => [term, withCode(value)]))
  : h('p', withCode(block)))

export const help = {
  load: page => page.keep('kinds', () => ask('/v1/problem-kinds')),
  view(page) {
    const kinds = page.kinds?.items ?? [], kind = kinds.find(k => k.code === page.params.code)
    if (!kind) return [h('h1', 'Help'), facts(kinds.map(({code, title}) => [code, link('help', {code}, title)]))]
    const open = page.status.problems.filter(p => p.code === kind.code)
    return [
      heading('h1', kind.title, kind.code), h('div.prose', markdown(kind.page)),
      heading('h2', 'Problems of this kind', number(open.length)),
      problemList(rowsOf(page, open), page.status.time) || empty('None.'), pager(page, open.length),
    ]
  },
}
