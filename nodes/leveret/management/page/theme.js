// Apply the saved theme before the first paint. Without one, the system's theme applies.
document.documentElement.dataset.theme = localStorage.getItem("leveret-theme") ?? "";
