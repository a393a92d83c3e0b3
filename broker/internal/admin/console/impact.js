// Requests that delete data. The broker counts the losses for the dialog, and then deletes no more than that.

import {fetchJSON, queryString, request} from './api.js'
import {confirmAction} from './ui.js'

// maxPreviews limits the attempts. The second dialog is the last, and a preview without losses may have none.
const maxPreviews = 3

/**
 * sendConfirmed previews a request, asks for a confirmation, and sends the request. If more has arrived by then, it
 * asks once more, for any amount, because the contents of a busy stream never stand still. It asks nothing if there are
 * neither losses nor other consequences.
 *
 * @param {string} path
 * @param {{method?: string, body?: object, params?: object}} options
 * @param {{title: string, verb: string, typed?: string, consequences?: string[], withLosses?: string[]}} question
 *   withLosses are consequences that apply only if something is lost.
 * @returns {Promise<Response | undefined>} undefined if the user has canceled.
 */
export async function sendConfirmed(path, {params, ...options}, {consequences = [], withLosses = [], ...question}) {
  let hasAsked = false
  for (let attempt = 1; ; attempt++) {
    const impact = await fetchJSON(path + queryString({...params, dry_run: true}), options).catch(error => {
      if (!(error.status >= 500)) throw error
      // An operator must be able to delete a stream that is broken.
      return {summary: `The losses cannot be counted, so this applies to any amount: ${error.message}.`}
    })
    const texts = [...(impact.summary ? [impact.summary, ...withLosses] : []), ...consequences]
    let confirm = impact.confirm
    if (texts.length) {
      if (hasAsked) {
        confirm = impact.confirm_any
        texts.unshift('Nothing was changed, because the numbers have grown.')
        texts.push('It also covers whatever arrives until you confirm.')
      }
      if (!(await confirmAction({...question, consequences: texts}))) return undefined
      hasAsked = true
    }
    try {
      return await request(path + queryString({...params, confirm}), options)
    } catch (error) {
      if (error.reason !== 'impact_grown' || attempt === maxPreviews) throw error
    }
  }
}
