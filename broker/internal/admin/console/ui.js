// DOM helpers and formatting. Strings always become text nodes and are never parsed as markup.

import {queryString} from './api.js'

const svgTags = new Set(['svg', 'path', 'rect', 'title'])
const handlers = ['onclick', 'oninput', 'onsubmit']
const isPresent = value => value !== undefined && value !== null && value !== false && value !== ''

// sanitize replaces control characters and bidirectional marks, with which a name could reorder the
// surrounding text.
export const sanitize = text => String(text).replace(/[^\P{Cc}\n\t]|\p{Bidi_Control}/gu, '\ufffd')

// h creates an element, as in h('td.left', {title}, 'text', [more]). Empty attributes and children are
// omitted.
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split('.')
  const node = document.createElementNS(
    `http://www.w3.org/${svgTags.has(tag) ? '2000/svg' : '1999/xhtml'}`,
    tag,
  )
  const attributes = children[0]?.constructor === Object ? children.shift() : {}
  const all = {...attributes, class: [...classes, attributes.class].filter(Boolean).join(' ')}
  for (const [name, value] of Object.entries(all)) {
    if (handlers.includes(name)) node[name] = value
    else if (isPresent(value)) node.setAttribute(name, name === 'value' ? value : sanitize(value))
  }
  node.append(
    ...children
      .flat(Infinity)
      .filter(isPresent)
      .map(child => (child instanceof Node ? child : sanitize(child))),
  )
  return node
}

// patch updates the children of parent to match the children of wanted, with minimal changes. This preserves
// focus, selection, typed text and open details. A child with a data-key matches only a child with the same
// key.
export function patch(parent, wanted) {
  const keyOf = node => node.nodeName + (node.dataset?.key ?? '')
  const unmatched = Map.groupBy([...parent.childNodes].reverse(), keyOf)
  const children = [...wanted.childNodes].map(want => update(unmatched.get(keyOf(want))?.pop(), want))
  for (const unused of [...unmatched.values()].flat()) unused.remove()
  let next = parent.firstChild
  for (const child of children) {
    if (child === next) next = next.nextSibling
    else parent.insertBefore(child, next)
  }
}

function update(current, want) {
  if (!current) return want
  if (current instanceof Text) {
    if (current.data !== want.data) current.data = want.data
    return current
  }
  for (const name of new Set([...current.getAttributeNames(), ...want.getAttributeNames()])) {
    const value = want.getAttribute(name)
    if (value === current.getAttribute(name) || name === 'open') continue
    if (value === null) current.removeAttribute(name)
    else current.setAttribute(name, value)
    const typing = current.oninput && current === document.activeElement // the URL lags behind typed text
    if (name === 'value' && !typing) current.value = value
  }
  for (const name of handlers) current[name] = want[name]
  patch(current, want)
  return current
}

export const href = (page, params = {}) => `#/${page}${queryString(params)}`
export const link = (page, params, ...text) => h('a', {href: href(page, params)}, text)

// paramLink links to the current page with some parameters changed.
export const paramLink = (page, changes, text, current) =>
  h('a', {href: href(page.name, {...page.params, ...changes}), 'aria-current': !!current}, text)

// streamName formats a name like health.StreamName.String, and parseName parses it.
export const streamName = n => [n.tenant_id, n.namespace, n.stream].join('/').replace(/^(default\/){1,2}/, '')

export function parseName(text = '') {
  const [stream, namespace = 'default', tenant_id = 'default'] = text.split('/').reverse()
  return {tenant_id, namespace, stream}
}

// nameElement shows a user-chosen name of any length and text direction. It is limited to two lines, or to
// part of one line with the style 'clip'.
export const nameElement = (text, style = 'clamp') => h('bdi', {class: style, title: text}, text)

// addressElement shows a network address, which may break only after a colon.
export const addressElement = (text = '') => h('span.address', text.split(/(?<=:)/).map(part => [part, h('wbr')]))

export const heading = (tag, text, note) => h(tag, text, isPresent(note) && h('small', note))
export const emptyMessage = (...text) => h('p.empty', text)
export const field = (label, attributes) =>
  h('label', {'data-key': attributes.name}, label, h('input', {autocomplete: 'off', spellcheck: 'false', ...attributes}))

// choice creates a drop-down list. options is an array of [value, text], and value selects one of them.
export const choice = (label, name, options, value, oninput) =>
  h(
    'label',
    {'data-key': name},
    label,
    h(
      'select',
      {name, oninput},
      options.map(([option, text = option]) => h('option', {'data-key': option, value: option, selected: option === value}, text)),
    ),
  )

// confirmAction asks in a modal dialog, and resolves to whether the user has agreed. If typed is set, the user
// must enter that text. Otherwise Cancel has the focus, so that a repeated Enter confirms nothing.
export function confirmAction({title, consequences, verb, typed}) {
  const agree = h('button.danger', {disabled: !!typed}, verb)
  const oninput = ({target}) => (agree.disabled = target.value !== typed)
  const dialog = h(
    'dialog',
    {'aria-labelledby': 'question'},
    h('h1', {id: 'question'}, title),
    consequences.filter(Boolean).map(text => h('p', text)),
    form(
      () => dialog.close('agreed'),
      typed && field(`Enter ${typed} to confirm`, {name: 'confirmation', autofocus: true, oninput}),
      h('button.end', {type: 'button', autofocus: !typed, onclick: () => dialog.close()}, 'Cancel'),
      agree,
    ),
  )
  document.body.append(dialog)
  dialog.showModal()
  return new Promise(resolve =>
    dialog.addEventListener('close', () => {
      dialog.remove()
      resolve(dialog.returnValue === 'agreed')
    }),
  )
}

// permissionRequired explains why a page offers nothing to the user.
export const permissionRequired = (subject, action) =>
  emptyMessage(`${subject} requires the permission ${action}: `, h('code', 'felix access grant --help'))

export const definitionList = pairs =>
  h(
    'dl',
    pairs.filter(([, value]) => isPresent(value)).map(([term, value]) => [h('dt', term), h('dd', value)]),
  )

// form creates a form that calls submit with the values of its fields and of the pressed button.
export const form = (submit, ...children) =>
  h(
    'form',
    {
      onsubmit(event) {
        event.preventDefault()
        submit(Object.fromEntries(new FormData(event.target, event.submitter)))
      },
    },
    children,
  )

// timeField creates an input for a time in UTC, and parseTimeField converts its value to ISO 8601.
export const timeField = (label, name, time) =>
  field(label, {
    name,
    type: 'datetime-local',
    step: 1,
    value: Date.parse(time) >= 0 && isoTime(time).slice(0, 19),
  })
export const parseTimeField = value => value && isoTime(value + 'Z')

// table creates a table. Each column is [title, class, cell function, sort order]. The classes medium and
// wide hide a column on narrower screens. If page is given, the titles of sortable columns are links.
export function table(id, columns, rows, keyOf, page) {
  const head = ([title, style, , sort]) => {
    const sorted = page && sort === (page.params.sort ?? page.kind.sort)
    return h(
      'th',
      {class: style},
      page && sort ? paramLink(page, {sort, skip: ''}, [title, sorted && '\u00a0↓'], sorted) : title,
    )
  }
  return h(
    'table',
    {id, 'data-key': id},
    h('thead', h('tr', columns.map(head))),
    h(
      'tbody',
      rows.map((row, i) =>
        h(
          'tr',
          {'data-key': keyOf(row, i)},
          columns.map(([, style, cell]) => h('td', {class: style}, cell(row, i))),
        ),
      ),
    ),
  )
}

export const rowsPerPage = 50

// In these three functions, param names the URL parameter that has the number of skipped rows.
export const rowOffset = (page, param = 'skip') => Math.max(0, parseInt(page.params[param]) || 0)
export const visibleRows = (page, all, param) =>
  all.slice(rowOffset(page, param), rowOffset(page, param) + rowsPerPage)

// refreshMillisFor returns the interval for polling a response that involves the given number of shards.
export const refreshMillisFor = (shards = 0) => Math.max(2000, shards)

// pager shows the range of visible rows, with links to the previous and next page.
export function pager(page, total, param = 'skip') {
  const from = rowOffset(page, param),
    to = Math.min(from + rowsPerPage, total)
  return (
    (from > 0 || to < total) &&
    h(
      'p.row.soft',
      from < to && h('span', `${formatNumber(from + 1)} to ${formatNumber(to)} of ${formatNumber(total)}`),
      from > 0 && paramLink(page, {[param]: Math.max(0, Math.min(from, total) - rowsPerPage) || ''}, 'Previous'),
      to < total && paramLink(page, {[param]: to}, 'Next'),
      total > to + rowsPerPage && paramLink(page, {[param]: total - 1 - ((total - 1) % rowsPerPage)}, 'Last'),
    )
  )
}

// Numbers and times use the same formats as the problem texts from package health.

const numberFormat = new Intl.NumberFormat('en')
export const formatNumber = n => numberFormat.format(n < 10 ? Math.round(n * 10) / 10 : Math.round(n))
export const formatCount = (n, noun) => `${formatNumber(n)} ${noun}${n === 1 ? '' : 's'}`
export const formatPercent = share => `${formatNumber(100 * share)} %`

export function formatBytes(bytes) {
  const power = Math.floor(Math.log2(Math.max(bytes, 1)) / 10),
    value = bytes / 1024 ** power
  return `${value.toFixed(power && value < 9.95 ? 1 : 0)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB', 'EiB'][power]}`
}

export function formatDuration(s) {
  const two = (large, largeUnit, small, smallUnit) =>
    `${Math.floor(s / large)} ${largeUnit}` +
    (s % large >= small ? ` ${Math.floor((s % large) / small)} ${smallUnit}` : '')
  if (s <= 0) return s ? '-' + formatDuration(-s) : '0 s'
  if (s < 0.1) return `${(s * 1000).toFixed(s < 0.001 ? 2 : 1)} ms`
  if (s < 60) return `${s < 10 ? s.toFixed(1) : Math.floor(s)} s`
  if (s < 3600) return two(60, 'min', 1, 's')
  return s < 86400 ? two(3600, 'h', 60, 'min') : two(86400, 'd', 3600, 'h')
}

// withUnit shows a formatted value with its units dimmed, colored by severity if one is given.
export const withUnit = (text, severity) =>
  h(
    'span',
    {class: severity},
    text.split(/( of .*| [^\d ]+)/).map((part, i) => (i % 2 ? h('span.unit', part) : part)),
  )

export const isoTime = time => new Date(time).toISOString().replace(/\.\d+/, '')
export const formatClock = time => isoTime(time).slice(11, 19)

// formatMoment formats a time of day, and adds the date if it differs from the date of now.
export const formatMoment = (time, now) =>
  isoTime(time)
    .slice(isoTime(time).slice(0, 10) === isoTime(now).slice(0, 10) ? 11 : 0, 16)
    .replace('T', ' ')
