// What pages are made of. Text becomes text nodes and never markup.

import {query} from './api.js'

const shapes = new Set(['svg', 'path', 'rect', 'title'])
const handlers = ['onclick', 'oninput', 'onsubmit']
const present = value => value !== undefined && value !== null && value !== false && value !== ''

// plain replaces control characters and marks of direction, with which a name could rearrange the text around it.
export const plain = text => String(text).replace(/[^\P{Cc}\n\t]|\p{Bidi_Control}/gu, '\ufffd')

// h makes an element: h('td.left', {title}, 'text', [more]). Absent attributes and children are left out.
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split('.')
  const node = document.createElementNS(`http://www.w3.org/${shapes.has(tag) ? '2000/svg' : '1999/xhtml'}`, tag)
  const attributes = children[0]?.constructor === Object ? children.shift() : {}
  const all = {...attributes, class: [...classes, attributes.class].filter(Boolean).join(' ')}
  for (const [name, value] of Object.entries(all)) {
    if (handlers.includes(name)) node[name] = value
    else if (present(value)) node.setAttribute(name, name === 'value' ? value : plain(value))
  }
  node.append(...children.flat(Infinity).filter(present).map(child => child instanceof Node ? child : plain(child)))
  return node
}

// patch gives a node the children of another by changing what differs. So focus, selection, typed text and open
// details outlast an update. A child with data-key is only ever matched with one of the same key.
export function patch(parent, wanted) {
  const keyOf = node => node.nodeName + (node.dataset?.key ?? '')
  const spare = Map.groupBy([...parent.childNodes].reverse(), keyOf)
  const children = [...wanted.childNodes].map(want => update(spare.get(keyOf(want))?.pop(), want))
  for (const unused of [...spare.values()].flat()) unused.remove()
  let next = parent.firstChild
  for (const child of children) {
    if (child === next) next = next.nextSibling
    else parent.insertBefore(child, next)
  }
}

function update(have, want) {
  if (!have) return want
  if (have instanceof Text) {
    if (have.data !== want.data) have.data = want.data
    return have
  }
  for (const name of new Set([...have.getAttributeNames(), ...want.getAttributeNames()])) {
    const value = want.getAttribute(name)
    if (value === have.getAttribute(name) || name === 'open') continue
    if (value === null) have.removeAttribute(name)
    else have.setAttribute(name, value)
    const ahead = have.oninput && have === document.activeElement // of the address, which follows each letter
    if (name === 'value' && !ahead) have.value = value
  }
  for (const name of handlers) have[name] = want[name]
  patch(have, want)
  return have
}

export const href = (page, params = {}) => `#/${page}${query(params)}`
export const link = (page, params, ...text) => h('a', {href: href(page, params)}, text)

// choice links to the same page with some parameters changed.
export const choice = (page, changes, text, current) =>
  h('a', {href: href(page.name, {...page.params, ...changes}), 'aria-current': !!current}, text)

// streamName writes a name as health.Name does, and parseName reads it.
export const streamName = n => [n.tenant_id, n.namespace, n.stream].join('/').replace(/^(default\/){1,2}/, '')

export function parseName(text = '') {
  const [stream, namespace = 'default', tenant_id = 'default'] = text.split('/').reverse()
  return {tenant_id, namespace, stream}
}

// name shows a name of any length and direction in two lines at most; with 'clip', in a part of one.
export const name = (text, style = 'clamp') => h('bdi', {class: style, title: text}, text)

export const heading = (tag, text, note) => h(tag, text, present(note) && h('small', note))
export const empty = (...text) => h('p.empty', text)
export const field = (label, attributes) =>
  h('label', label, h('input', {autocomplete: 'off', spellcheck: 'false', ...attributes}))

export const facts = pairs =>
  h('dl', pairs.filter(([, value]) => present(value)).map(([term, value]) => [h('dt', term), h('dd', value)]))

// form calls submit with the values of its fields and of the button that was pressed.
export const form = (submit, ...children) => h('form', {
  onsubmit(event) {
    event.preventDefault()
    submit(Object.fromEntries(new FormData(event.target, event.submitter)))
  },
}, children)

// timeField asks for a time in UTC, and fromField reads its value.
export const timeField = (label, name, time) =>
  field(label, {name, type: 'datetime-local', step: 1, value: Date.parse(time) >= 0 && iso(time).slice(0, 19)})
export const fromField = value => value && iso(value + 'Z')

// table makes one of columns [title, class, cell, sort]. The classes medium and wide leave a column out on narrower
// screens. With a page, the titles of columns that have a sort are links.
export function table(id, columns, rows, keyOf, page) {
  const head = ([title, style, , sort]) => {
    const sorted = page && sort === (page.params.sort ?? page.kind.sort)
    return h('th', {class: style},
      page && sort ? choice(page, {sort, skip: ''}, [title, sorted && ' ↓'], sorted) : title)
  }
  return h('table', {id, 'data-key': id}, h('thead', h('tr', columns.map(head))), h('tbody', rows.map((row, i) =>
    h('tr', {'data-key': keyOf(row, i)}, columns.map(([, style, cell]) => h('td', {class: style}, cell(row, i)))))))
}

export const pageRows = 50
export const skipOf = page => Math.max(0, parseInt(page.params.skip) || 0)
export const rowsOf = (page, all) => all.slice(skipOf(page), skipOf(page) + pageRows)

// pager says which rows of how many are shown, and links to the others.
export function pager(page, total) {
  const from = skipOf(page), to = Math.min(from + pageRows, total)
  return (from > 0 || to < total) && h('p.row.soft',
    from < to && h('span', `${number(from + 1)} to ${number(to)} of ${number(total)}`),
    from > 0 && choice(page, {skip: Math.max(0, Math.min(from, total) - pageRows) || ''}, 'Previous'),
    to < total && choice(page, {skip: to}, 'Next'))
}

// Numbers and times are written as package health writes them in the sentences of problems.

const grouped = new Intl.NumberFormat('en')
export const number = n => grouped.format(n < 10 ? Math.round(n * 10) / 10 : Math.round(n))
export const count = (n, noun) => `${number(n)} ${noun}${n === 1 ? '' : 's'}`
export const percent = share => `${number(100 * share)} %`

export function size(bytes) {
  const power = Math.floor(Math.log2(Math.max(bytes, 1)) / 10), value = bytes / 1024 ** power
  return `${value.toFixed(power && value < 9.95 ? 1 : 0)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB', 'EiB'][power]}`
}

export function duration(s) {
  const two = (large, largeUnit, small, smallUnit) => `${Math.floor(s / large)} ${largeUnit}` +
    (s % large >= small ? ` ${Math.floor(s % large / small)} ${smallUnit}` : '')
  if (s <= 0) return s ? '-' + duration(-s) : '0 s'
  if (s < 0.1) return `${(s * 1000).toFixed(s < 0.001 ? 2 : 1)} ms`
  if (s < 60) return `${s < 10 ? s.toFixed(1) : Math.floor(s)} s`
  if (s < 3600) return two(60, 'min', 1, 's')
  return s < 86400 ? two(3600, 'h', 60, 'min') : two(86400, 'd', 3600, 'h')
}

// amount shows a value with its units quieter than its digits, in the colour of a severity if there is one.
export const amount = (text, severity) =>
  h('span', {class: severity}, text.split(/( of .*| [^\d ]+)/).map((part, i) => i % 2 ? h('span.unit', part) : part))

export const iso = time => new Date(time).toISOString().replace(/\.\d+/, '')
export const clock = time => iso(time).slice(11, 19)

// moment writes a time of day, with its date unless that is the one of now.
export const moment = (time, now) =>
  iso(time).slice(iso(time).slice(0, 10) === iso(now).slice(0, 10) ? 11 : 0, 16).replace('T', ' ')
