// Applies the chosen or the system's theme before the first paint.
'use strict';
const prefersDark = matchMedia('(prefers-color-scheme: dark)'), { dataset } = document.documentElement;
const applyTheme = () => { if (!('chosen' in dataset)) dataset.theme = prefersDark.matches ? 'dark' : 'light'; };
prefersDark.addEventListener('change', applyTheme);
applyTheme();
