// Texts that change while the page is open. Those that stay come with it.

const chinese = document.documentElement.lang.startsWith('zh');
export const say = (english, other) => chinese ? other : english;

export const names = { ann: 'Ann', ben: 'Ben', assistant: say('Assistant', '助手'), team: say('Team', '团队') };

/** What a sender is told about his newest message. */
export const told = {
  waits: say('waits for a connection', '等待连接'), sending: say('sending', '发送中'), stored: say('stored', '已存储'),
  read: say('read', '已读'), refused: say('refused', '被拒绝'),
  readBy: (count, all) => say(`read by ${count} of ${all}`, `${count}/${all} 人已读`),
};

/** First line of a conversation. */
export const hints = {
  team: say('A group of Ann, Ben and the assistant.', 'Ann、Ben 和助手的群聊。'),
  assistant: say('Ask something: the answer comes word by word.', '提个问题：回答会逐词出现。'),
};
