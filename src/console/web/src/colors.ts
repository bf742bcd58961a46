/** Legible on both themes, and apart for the common kinds of colour blindness. */
const COLORS = ["#5b6cf0", "#12a594", "#e8912d", "#d6569b", "#3aa5dc", "#8e6bd9", "#8a9a2b"];
export const seriesColor = (index: number): string => COLORS[index % COLORS.length] ?? "gray";
