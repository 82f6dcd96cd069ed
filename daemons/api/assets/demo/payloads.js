// Payloads of the demo. The server accepts any bytes; the SDKs expect JSON with a numeric `type`.
//
//   stored: in the log of the channel, so every device sees it in the same order, now or later
//     text      {"type":1,"content":"Hello @Ben","mention":{"all":0,"uids":["…"]}}          `mention` is optional
//   passing: `header.noPersist`, for those who are online
//     typing    {"type":99,"cmd":"typing"}
//   replaces the payload of a stored message, with `/message/update`
//     text      the new text
//     recall    {"type":1999,"content":"{0} recalled a message","extra":[{"uid":"…","name":"Ann"}],"revoke":1,"revoker":"…"}

export const text = (content, mention) => ({ type: 1, content, mention });
export const recall = (uid, name) => ({ type: 1999, content: '{0} recalled a message', extra: [{ uid, name }], revoke: 1, revoker: uid });
export const typing = () => ({ type: 99, cmd: 'typing' });
