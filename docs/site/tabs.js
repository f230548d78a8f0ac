// Turns adjacent sections that are named after languages into tabs. In the repository they remain plain headings.

(() => {
  const LANGUAGES = ["Command line", "Python", "Go", "TypeScript", "Rust"];
  const STORAGE_KEY = "skein-language";

  /** @typedef {{ language: string, button: HTMLElement, panel: HTMLElement }} Tab */
  /** @type {Tab[][]} */
  const groups = [];

  /** Returns a heading's level, and Infinity for any other element. @param {Element} element */
  const level = (element) => Number(/^H([1-6])$/.exec(element.tagName)?.[1] ?? Infinity);

  /** Returns the adjacent language sections from this heading on, each with its heading. @param {Element} first */
  function sectionsFrom(first) {
    /** @type {Element[][]} */
    const sections = [];
    for (let next = /** @type {Element | null} */ (first); next; next = next.nextElementSibling) {
      if (level(next) > level(first)) sections.at(-1)?.push(next);
      else if (level(next) === level(first) && LANGUAGES.includes(next.textContent)) sections.push([next]);
      else break;
    }
    return sections;
  }

  /** Replaces a section by a panel, which keeps its anchor. @param {Element[]} section @returns {Tab} */
  function createTab([heading, ...content]) {
    const { id, textContent: language } = heading;
    const panel = Object.assign(document.createElement("div"), { id, role: "tabpanel", ariaLabel: language });
    panel.append(...content);
    heading.replaceWith(panel);
    const button = Object.assign(document.createElement("button"), { role: "tab", textContent: language });
    button.setAttribute("aria-controls", id);
    return { language, button, panel };
  }

  /** @param {Tab[]} tabs */
  function addGroup(tabs) {
    const list = Object.assign(document.createElement("div"), { className: "tabs", role: "tablist" });
    list.append(...tabs.map((tab) => tab.button));
    tabs[0].panel.before(list);
    tabs.forEach((tab, index) => {
      tab.button.addEventListener("click", () => choose(tab));
      tab.button.addEventListener("keydown", (event) => {
        const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
        if (!step || event.altKey) return;
        // mdBook would turn the page.
        event.stopPropagation();
        choose(tabs[(index + step + tabs.length) % tabs.length]);
      });
    });
    groups.push(tabs);
    show(tabs[0].language, [tabs]);
  }

  /** Shows a language in each group that has it. @param {string | null} language */
  function show(language, within = groups) {
    for (const tab of within.filter((tabs) => tabs.some((tab) => tab.language === language)).flat()) {
      const isShown = tab.language === language;
      tab.panel.hidden = !isShown;
      Object.assign(tab.button, { ariaSelected: String(isShown), tabIndex: isShown ? 0 : -1 });
    }
  }

  /** Shows a tab's language on all pages. @param {Tab} tab */
  function choose({ language, button }) {
    // Groups further up change their height, which must not move this one.
    const { top } = button.getBoundingClientRect();
    show(language);
    scrollBy(0, button.getBoundingClientRect().top - top);
    button.focus();
    localStorage.setItem(STORAGE_KEY, language);
  }

  /** Shows the tab that a link or a search result points into. */
  function showLinked() {
    const target = document.getElementById(location.hash.slice(1));
    const tab = groups.flat().find(({ panel }) => panel.contains(target));
    if (!tab) return;
    show(tab.language);
    target?.scrollIntoView();
  }

  for (const heading of document.querySelectorAll("main > :is(h2, h3, h4)")) {
    const sections = sectionsFrom(heading);
    if (sections.length > 1) addGroup(sections.map(createTab));
  }
  try {
    show(localStorage.getItem(STORAGE_KEY));
  } catch {
    // The browser blocks storage, so each page begins with its first tab.
  }
  showLinked();
  addEventListener("hashchange", showLinked);
})();
