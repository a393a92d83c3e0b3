// The console. All that a page shows follows from its address, #/NAME?PARAMETERS, so every page is a link.
//
// A kind of page has up to three functions, each given the Page:
//
//   select   the parameters of the status that it needs. Every page follows one, for the problems in its header
//   load     asks for whatever else it needs, once the first status is there
//   view     returns its elements, anew for each answer; patch changes only what differs

import {follow, passing, query, sleep} from './api.js'
import {messages, record} from './messages.js'
import {brokers, history, overview, settings, stream, streams, subscribers} from './pages.js'
import {help, summary, worst} from './problems.js'
import {finishSignIn, signInForm, signOut, visitor} from './signin.js'
import {choice, clock, empty, h, href, iso, link, name, parseName, patch, plain} from './ui.js'

const kinds = new Map(Object.entries({
  overview, streams, stream, subscribers, brokers, messages, record, history, settings, help,
}))
const missing = {view: () => empty('There is no such page.')}

// tabs are the pages in the header, by the key that follows g.
const tabs = {o: 'Overview', s: 'Streams', u: 'Subscribers', b: 'Brokers', m: 'Messages', h: 'History', c: 'Settings'}
const tabOf = {stream: 'streams', record: 'messages'}

const retryMillis = 2000, stepMillis = 5 * 60_000
const $ = selector => document.querySelector(selector)

// A Page is one visit to an address. Answers become its fields.
class Page {
  errors = new Map() // by the field that is missing or stale
  paused = false
  #ended = new AbortController()
  #acting = false

  constructor(hash) {
    const [, name, params] = hash.match(/^#?\/?([^?]*)(.*)/)
    this.name = name || 'overview'
    this.kind = kinds.get(this.name) ?? missing
    this.params = Object.fromEntries(new URLSearchParams(params))
  }

  get may() { return this.user.allowed }
  get #over() { return this.#ended.signal.aborted }
  get hasPast() { return [overview, history, help].includes(this.kind) }

  async start() {
    await this.keep('user', () => visitor(parseName(this.params.stream)))
    if (!this.user?.signed_in) return
    const at = this.hasPast ? this.params.at : ''
    this.follow('status', '/v1/status' + query({limit: 0, at, ...this.kind.select?.(this)}), (status, before) => {
      // A time that is still to come means now. Left in the address, it would freeze the page when it has passed.
      if (at && !status.historical) location.replace(href(this.name, {...this.params, at: ''}))
      if (!before) queueMicrotask(() => this.kind.load?.(this))
      return status
    })
  }

  end() { this.#ended.abort() }

  // go visits the same page with other parameters, or again.
  go(params) {
    const hash = href(this.name, params)
    if (hash === location.hash) visit()
    else location.hash = hash
  }

  // keep sets a field to what get returns: once it succeeds, or again and again.
  async keep(field, get, everyMillis) {
    while (!this.#over) {
      const error = await get().then(value => this.#set(field, value), error => this.#fail(field, error))
      if (error ? !passing(error) : !everyMillis) return
      await sleep(error ? retryMillis : everyMillis)
    }
  }

  // follow sets a field to what merge makes of each event and the value before.
  follow(field, path, merge) {
    follow(path, this.#ended.signal, event => this.#set(field, merge(event, this[field])),
      error => this.#fail(field, error))
  }

  // act does what the user has asked for: one thing at a time, and never again by itself.
  async act(field, action) {
    if (this.#acting) return
    this.#acting = true
    this[field] = undefined
    this.errors.delete(field)
    await action().then(value => this[field] = value, error => this.errors.set(field, error))
    this.#acting = false
    draw()
  }

  #set(field, value) {
    if (this.#over) return
    this[field] = value
    this.errors.delete(field)
    draw()
  }

  #fail(field, error) {
    if (this.#over) return error
    this.errors.set(field, error)
    if (error.status === 401 && field !== 'user') visit()
    else draw()
    return error
  }
}

let page

function visit() {
  page?.end()
  page = new Page(location.hash)
  page.start()
}

function header({status, user}) {
  if (user && !user.signed_in) return h('b', 'felix')
  const tab = title => {
    const target = title.toLowerCase()
    return h('a', {href: href(target), 'aria-current': target === (tabOf[page.name] ?? page.name) && 'page'}, title)
  }
  const day = status && new Date(status.time).toUTCString().slice(0, 11).replace(',', '')
  return [
    h('b', name(status?.cluster || status?.self || 'felix', 'clip')), h('nav', Object.values(tabs).map(tab)),
    status?.problems.length > 0 && page.kind !== overview &&
      h('a', {href: href('overview', {at: page.params.at}), class: worst(status.problems)}, summary(status.problems)),
    status && h('time.end', {datetime: status.time}, h('span.medium', day, ', '), clock(status.time), ' UTC'),
  ]
}

function notices({status, errors, paused}) {
  const when = status && `${iso(status.time).slice(0, 19).replace('T', ' ')} UTC`
  const messages = [...new Set([...errors.values()].map(error => error.message))].join('. ')
  const step = (steps, text) => choice(page, {at: stepped(steps)}, text)
  return [
    messages && h('p', messages, '.', status && errors.has('status') && ` What you see is from ${when}.`),
    paused && h('p', `Paused at ${when}. Press p to go on.`),
    status?.historical && h('p.row', h('span', `This is ${when}.`), step(-1, '5 min earlier'), step(1, '5 min later'),
      choice(page, {at: ''}, 'Back to now')),
  ]
}

const footer = ({user, paused}) => user?.signed_in && [
  h('span.hint', h('kbd', '/'), ' find'), h('span.hint', h('kbd', 'g s'), ' streams'),
  h('button', {onclick: keys['[']}, h('kbd', '['), ' back in time'),
  h('button', {onclick: keys.p}, h('kbd', 'p'), paused ? ' go on' : ' pause'),
  h('button.hint', {popovertarget: 'keys'}, h('kbd', '?'), ' all keys'), link('help', {}, 'help'),
  localStorage.proof && h('button.end', {id: 'sign-out', onclick: () => page.act('signedOut', () => signOut(page))},
    'sign out ', name(user.principal ?? '', 'clip')),
]

// findSoon says that the next page is to start in its field for finding.
let findSoon = false

function draw() {
  const {status, user, errors} = page, stranger = user?.signed_in === false, stale = errors.has('status') || !user
  if (!status && !stranger && !errors.size) return // the page before stays until this one has something to show
  const state = stranger ? 'Sign in' : stale || !status ? 'No answer'
    : page.paused ? 'Paused' : summary(status.problems)
  const title = [status?.historical ? `At ${clock(status.time)}` : state, status?.cluster || status?.self, 'felix']
  document.title = plain(title.filter(Boolean).join(' · '))
  const key = stranger ? 'stranger' : page.name + (page.params.stream ?? '') + (page.params.code ?? '')
  const place = key + (page.params.skip ?? '') + (page.params.cursor ?? ''), focused = document.activeElement
  const main = h('div', {'data-key': key}, stranger ? signInForm(page) : status && page.kind.view(page))
  const parts = {header: header(page), '#notice': notices(page), main, footer: footer(page)}
  for (const [selector, content] of Object.entries(parts)) patch($(selector), h('div', content))
  $('main').classList.toggle('stale', stale)
  if ($('main').dataset.place !== place) {
    $('main').dataset.place = place
    scrollTo(0, 0)
    $('[type=password]')?.focus()
  }
  if (findSoon) $('[name=find]')?.focus()
  else if (document.activeElement === document.body) focused?.focus({preventScroll: true}) // its row has moved
  findSoon = false
}

const stepped = steps => iso(Math.max(0, Date.parse(page.status.time) + steps * stepMillis))

function travel(at) {
  location.hash = page.hasPast ? href(page.name, {...page.params, at}) : href('overview', {at})
}

function moveFocus(by) {
  const rows = [...document.querySelectorAll('main :is(li, tbody tr, dd):has(a)')]
  const at = rows.findIndex(row => row.contains(document.activeElement))
  rows[Math.max(0, at + by)]?.querySelector('summary, a').focus()
}

const keys = {
  j: () => moveFocus(1),
  k: () => moveFocus(-1),
  '[': () => page.status && travel(stepped(-1)),
  ']': () => page.status?.historical && travel(stepped(1)),
  n: () => page.params.at && travel(''),
  '?': () => $('#keys').togglePopover(),
  '/'() {
    if ($('[name=find]')) return $('[name=find]').select()
    page.end()
    findSoon = true
    location.hash === href('streams') ? visit() : location.assign(href('streams'))
  },
  p() {
    if (page.paused || !page.status) return visit()
    page.paused = true
    page.end()
    draw()
  },
}

let keyBefore

addEventListener('keydown', event => {
  if (event.target.matches('input, textarea')) return event.key === 'Escape' && event.target.blur()
  if (event.metaKey || event.ctrlKey && !event.altKey) return // some keyboards need Alt, or both, for brackets
  const tab = keyBefore === 'g' && tabs[event.key]
  keyBefore = event.key
  if (!tab && !keys[event.key]) return
  event.preventDefault()
  if (tab) location.hash = href(tab.toLowerCase())
  else keys[event.key]()
})

const refused = await finishSignIn().catch(error => error)
addEventListener('hashchange', visit)
addEventListener('storage', visit) // another tab has signed in or out
visit()
if (refused) page.errors.set('signedIn', refused)
