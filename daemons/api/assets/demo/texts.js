// Dynamic texts. Static ones are in the page.

const isChinese = document.documentElement.lang.startsWith('zh');
export const localize = (english, chinese) => isChinese ? chinese : english;

export const names = { ann: 'Ann', ben: 'Ben', assistant: localize('Assistant', '助手'), team: localize('Team', '团队') };

/** Status of the sender's newest message. */
export const statusTexts = {
  waits: localize('waits for a connection', '等待连接'), sending: localize('sending', '发送中'), stored: localize('stored', '已存储'),
  read: localize('read', '已读'), refused: localize('refused', '被拒绝'),
  readBy: (count, total) => localize(`read by ${count} of ${total}`, `${count}/${total} 人已读`),
};

/** @param {number} seconds */
export function lifetimeText(seconds) {
  const size = [3600, 60].find((unit) => seconds % unit === 0) ?? 1;
  const unit = { 1: localize('s', '秒'), 60: localize('min', '分钟'), 3600: localize('h', '小时') }[size];
  return localize(`disappears after ${seconds / size} ${unit}`, `${seconds / size} ${unit}后消失`);
}

/** First line of a conversation. */
export const hints = {
  team: localize('A group of Ann, Ben and the assistant. Try @Ann, @Ben or @all.', 'Ann、Ben 和助手的群聊。试试 @Ann、@Ben 或 @所有人。'),
  assistant: localize('Ask something: the answer comes word by word.', '提个问题：回答会逐词出现。'),
};

export const searchTexts = {
  searching: localize('Searching …', '正在搜索……'),
  busy: localize('The server is busy. Trying again …', '服务器繁忙，正在重试……'),
  limits: localize('This text is too long. Search for a part of it.', '内容过长，请只搜索其中一部分。'),
  failed: localize('The search failed. Please try again.', '搜索失败，请重试。'),
  from: (name) => localize(`from ${name}`, `来自 ${name}`),
  until: (time) => localize(`Searched back to ${time}`, `已搜索至 ${time}`),
  found: (count) => count ? localize(`${count} found`, `找到 ${count} 条`) : localize('No messages found', '没有找到消息'),
};
