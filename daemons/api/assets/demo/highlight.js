// Finds the words of a search in a text. The server returns whole messages, so the app has to fold texts as it does.

/** Length of an excerpt, and of its context before the first match. Unit: characters. */
const EXCERPT_MAX = 120, CONTEXT = 30;
const segmenter = new Intl.Segmenter();

/** Removes differences of case, accents and width. */
const fold = (text) => text.normalize('NFKD').replace(/[\u0300-\u036f]/g, '').toLowerCase().replaceAll('ς', 'σ').normalize('NFC');

/** Returns the text around the first match, as parts `{text, isMatch}`. */
export function excerpt(text, query) {
  // Folding changes the length, so remember from which character each folded one comes.
  const characters = Array.from(segmenter.segment(text), ({ segment }) => segment), pieces = characters.map(fold);
  const folded = pieces.join(''), origins = pieces.flatMap((piece, i) => Array(piece.length).fill(i));
  const matches = characters.map(() => false);
  for (const word of fold(query).split(/\s+/).filter(Boolean)) {
    for (let at = folded.indexOf(word); at >= 0; at = folded.indexOf(word, at + word.length)) matches.fill(true, origins[at], origins[at + word.length - 1] + 1);
  }
  const start = Math.max(0, Math.min(matches.indexOf(true) - CONTEXT, characters.length - EXCERPT_MAX));
  const parts = start > 0 ? [{ text: '…', isMatch: false }] : [];
  characters.slice(start, start + EXCERPT_MAX).forEach((character, i) => {
    const isMatch = matches[start + i], last = parts.at(-1);
    if (last?.isMatch === isMatch) last.text += character; else parts.push({ text: character, isMatch });
  });
  return start + EXCERPT_MAX < characters.length ? [...parts, { text: '…', isMatch: false }] : parts;
}
