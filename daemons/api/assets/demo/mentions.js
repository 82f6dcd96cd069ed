// The field `mention` of a payload, as the SDKs write it. The server reads only this field, and not the text.

/** @typedef {{all?: number, uids?: string[]}} Mention */

/**
 * Finds "@Ann", "@Ben" and "@all", but not in e-mail addresses.
 * @param {string} text @param {(name: string) => string} uidOf @returns {Mention | undefined}
 */
export function parseMention(text, uidOf) {
  const names = new Set(text.toLowerCase().match(/(?<=\B[@＠])((ann|ben|all)\b|所有人)/g));
  const uids = ['ann', 'ben'].filter((name) => names.has(name)).map(uidOf);
  return names.size ? { all: Number(names.size > uids.length), uids } : undefined;
}

/** @param {Mention | undefined} mention @param {string} uid */
export function isMentioned(mention, uid) {
  return mention?.all === 1 || (Array.isArray(mention?.uids) && mention.uids.includes(uid));
}
