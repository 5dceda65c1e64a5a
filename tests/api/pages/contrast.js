// Return the visible texts whose contrast is below level AA of WCAG 2.2 (criterion 1.4.3).
() => {
  const canvas = new OffscreenCanvas(1, 1).getContext("2d", { willReadFrequently: true });

  // Paint the colors over each other. The canvas handles every color space, and transparency.
  function luminance(colors) {
    for (canvas.fillStyle of ["white", ...colors]) canvas.fillRect(0, 0, 1, 1);
    const linear = (value) => (value <= 0.04045 ? value / 12.92 : ((value + 0.055) / 1.055) ** 2.4);
    const [red, green, blue] = [...canvas.getImageData(0, 0, 1, 1).data].map((byte) => linear(byte / 255));
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue;
  }

  const backgrounds = (element) => (element ? [...backgrounds(element.parentElement), getComputedStyle(element).backgroundColor] : []);

  function barsBehind(element) {
    const box = element.getBoundingClientRect();
    const [x, y] = [box.x + box.width / 2, box.y + box.height / 2];
    const covers = ({ left, right, top, bottom }) => left <= x && x <= right && top <= y && y <= bottom;
    return [...(element.closest(":not(svg, svg *) > svg")?.querySelectorAll("rect, path.bar") ?? [])]
      .filter((bar) => covers(bar.getBoundingClientRect()) && getComputedStyle(bar).fillOpacity > 0)
      .map((bar) => getComputedStyle(bar).fill)
      .filter((fill) => fill !== "none");
  }

  return [...document.body.querySelectorAll("*")].flatMap((element) => {
    const text = element.placeholder || [...element.childNodes].map((node) => node.nodeValue).join("").trim();
    if (!text || !element.checkVisibility()) return [];
    const style = getComputedStyle(element, element.placeholder ? "::placeholder" : null);
    const behind = [...backgrounds(element), ...barsBehind(element)];
    const both = [luminance(behind), luminance([...behind, element instanceof SVGElement ? style.fill : style.color])];
    const ratio = (Math.max(...both) + 0.05) / (Math.min(...both) + 0.05);
    return ratio < 4.5 ? [`${ratio.toFixed(2)} for "${text.slice(0, 30)}"`] : [];
  });
}
