// htm drops the whitespace around a line break, so wrapping a template would join its words.
export default { printWidth: 100, embeddedLanguageFormatting: "off" };
