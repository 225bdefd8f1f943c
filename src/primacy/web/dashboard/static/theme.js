// Applies the saved colour scheme and wires the #theme button. The default follows the system.

const root = document.documentElement;
root.dataset.theme = localStorage.getItem("primacy-theme") ?? "";

document.getElementById("theme")?.addEventListener("click", () => {
  const system = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  root.dataset.theme = (root.dataset.theme || system) === "dark" ? "light" : "dark";
  localStorage.setItem("primacy-theme", root.dataset.theme);
});
