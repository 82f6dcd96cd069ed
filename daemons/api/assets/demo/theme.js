// The colours of the system, until others were chosen. Before the first paint, so that nothing flashes.
'use strict';
const prefersDark = matchMedia('(prefers-color-scheme: dark)'), { dataset } = document.documentElement;
const applyTheme = () => { if (!('chosen' in dataset)) dataset.theme = prefersDark.matches ? 'dark' : 'light'; };
prefersDark.addEventListener('change', applyTheme);
applyTheme();
