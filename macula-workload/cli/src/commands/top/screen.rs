//! Panels of text on a whole terminal. All text is escaped, because it may be that of other nodes.

use std::io::Write as _;
use std::time::Duration;

use macula_core::escape;
use unicode_width::{UnicodeWidthChar as _, UnicodeWidthStr as _};

use crate::os::terminal::{self, RawMode};

/// Size of a terminal that does not know its size, in columns and rows.
const SIZE: (usize, usize) = (80, 24);

/// Enters the alternate screen without a cursor, and leaves it.
const ENTER: &str = "\u{1b}[?1049h\u{1b}[?25l";
const LEAVE: &str = "\u{1b}[?25h\u{1b}[?1049l";

/// Style of a piece of text, as a sequence for the terminal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Style(&'static str);

impl Style {
    pub(super) const PLAIN: Self = Self("");
    pub(super) const BOLD: Self = Self("\u{1b}[1m");
    pub(super) const DIM: Self = Self("\u{1b}[2m");
    pub(super) const RED: Self = Self("\u{1b}[31m");
    pub(super) const CYAN: Self = Self("\u{1b}[36m");
    pub(super) const BLACK_ON_GREEN: Self = Self("\u{1b}[30;42m");
    pub(super) const WHITE_ON_RED: Self = Self("\u{1b}[37;41m");
}

/// Pieces of text in one row, each with its style.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct StyledRow(Vec<(Style, String)>);

impl StyledRow {
    pub(super) fn new(style: Style, text: impl AsRef<str>) -> Self {
        Self::default().and(style, text)
    }

    pub(super) fn and(mut self, style: Style, text: impl AsRef<str>) -> Self {
        self.0.push((style, escape::line(text.as_ref()).into_owned()));
        self
    }

    /// Cuts or fills the row to this width.
    fn fit(self, width: usize) -> Self {
        let mut left = width;
        let mut pieces: Vec<(Style, String)> = Vec::with_capacity(self.0.len() + 1);
        for (style, text) in self.0 {
            let text = cut(&text, left);
            left -= text.width();
            pieces.push((style, text));
        }
        pieces.push((Style::PLAIN, " ".repeat(left)));
        Self(pieces)
    }

    /// Returns the row as it is written to a terminal, or without styles.
    fn render(&self, has_styles: bool) -> String {
        let piece = |(style, text): &(Style, String)| match style.0 {
            style if has_styles && !style.is_empty() => format!("{style}{text}\u{1b}[0m"),
            _ => text.clone(),
        };
        self.0.iter().map(piece).collect()
    }
}

/// Returns the beginning of a text that is at most this wide.
fn cut(text: &str, width: usize) -> String {
    let mut used = 0;
    let fits = |character: &char| {
        used += character.width().unwrap_or(0);
        used <= width
    };
    text.chars().take_while(fits).collect()
}

/// Returns the end of a text that is at most this wide, after `…` if the beginning is cut off.
pub(super) fn cut_start(text: &str, width: usize) -> String {
    if text.width() <= width {
        return text.to_owned();
    }
    let end = cut(&text.chars().rev().collect::<String>(), width.saturating_sub(1));
    std::iter::once('…').chain(end.chars().rev()).collect()
}

/// Makes the cells of one row of a table. A column without a width shares what is left with the others.
pub(super) fn cells(
    style: Style,
    cells: [&str; 4],
    widths: [Option<usize>; 4],
    width: usize,
) -> StyledRow {
    let fixed: usize = widths.iter().flatten().map(|width| width + 1).sum();
    let open = widths.iter().filter(|width| width.is_none()).count().max(1);
    let share = (width.saturating_sub(fixed) / open).saturating_sub(1);

    let cell = |(text, width): (&str, Option<usize>)| {
        let width = width.unwrap_or(share);
        let text = cut(text, width);
        format!("{text}{} ", " ".repeat(width - text.width()))
    };
    StyledRow::new(style, cells.into_iter().zip(widths).map(cell).collect::<String>())
}

/// Draws rows in a frame with a title. Rows without room are left out.
pub(super) fn panel(
    title: &str,
    rows: Vec<StyledRow>,
    width: usize,
    height: usize,
) -> Vec<StyledRow> {
    let inner = width.saturating_sub(2);
    let title = cut(title, inner);
    let line = "─".repeat(inner - title.width());

    let mut rows = rows.into_iter();
    let mut panel = vec![StyledRow::new(Style::PLAIN, format!("┌{title}{line}┐"))];
    for _ in 2..height {
        let row = rows.next().unwrap_or_default().fit(inner);
        let mut framed = StyledRow::new(Style::PLAIN, "│");
        framed.0.extend(row.0);
        panel.push(framed.and(Style::PLAIN, "│"));
    }
    panel.push(StyledRow::new(Style::PLAIN, format!("└{}┘", "─".repeat(inner))));
    panel
}

/// Puts panels of the same height beside one another.
pub(super) fn side_by_side(panels: Vec<Vec<StyledRow>>) -> Vec<StyledRow> {
    let mut rows: Vec<StyledRow> = Vec::new();
    for panel in panels {
        rows.resize(rows.len().max(panel.len()), StyledRow::default());
        for (row, right) in rows.iter_mut().zip(panel) {
            if !row.0.is_empty() {
                row.0.push((Style::PLAIN, " ".to_owned()));
            }
            row.0.extend(right.0);
        }
    }
    rows
}

/// Draws values as bars, the first on the left.
pub(super) fn bars(values: &[u64], height: usize) -> Vec<StyledRow> {
    const EIGHTHS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let max = values.iter().copied().max().unwrap_or(0).max(1);
    let eighths = u64::try_from(height * 8).unwrap_or(0);

    let bar = |value: u64, row: usize| {
        let below = u64::try_from(row * 8).unwrap_or(0);
        let filled = (u128::from(value) * u128::from(eighths) / u128::from(max)).try_into();
        let filled = filled.unwrap_or(0_u64).saturating_sub(below).min(8);
        usize::try_from(filled).ok().and_then(|filled| EIGHTHS.get(filled)).copied().unwrap_or(' ')
    };
    let row = |row| values.iter().map(|value| bar(*value, row)).collect::<String>();
    (0..height).rev().map(|at| StyledRow::new(Style::CYAN, row(at))).collect()
}

/// Returns the rows as text without styles.
#[cfg(test)]
pub(super) fn plain(rows: &[StyledRow]) -> String {
    rows.iter().map(|row| row.render(false) + "\n").collect()
}

/// The whole terminal, until this is dropped.
pub(super) struct Terminal(RawMode);

impl Terminal {
    pub(super) fn take() -> std::io::Result<Self> {
        let terminal = Self(RawMode::enter()?);
        write(ENTER)?;
        // The message of a panic would vanish with the alternate screen.
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            write(LEAVE).ok();
            report(panic);
        }));
        Ok(terminal)
    }

    /// Returns the width and the height.
    pub(super) fn size(&self) -> (usize, usize) {
        match terminal::size(&std::io::stdout()) {
            Ok((columns @ 1.., rows @ 1..)) => (columns.into(), rows.into()),
            _ => SIZE,
        }
    }

    pub(super) fn draw(&self, rows: &[StyledRow]) -> std::io::Result<()> {
        let (width, height) = self.size();
        let mut text = "\u{1b}[H".to_owned();
        for (at, row) in rows.iter().take(height).enumerate() {
            if at > 0 {
                text.push_str("\r\n");
            }
            text.push_str(&row.clone().fit(width).render(true));
        }
        // Erase the rest of an earlier, larger picture.
        text.push_str("\u{1b}[J");
        write(&text)
    }

    /// Waits for `q`, Escape or Ctrl-C, and returns true if one was pressed in time.
    pub(super) fn wait_for_quit(&self, timeout: Duration) -> std::io::Result<bool> {
        self.0.wait_for_quit(timeout)
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // A terminal that is gone needs nothing.
        write(LEAVE).ok();
    }
}

fn write(text: &str) -> std::io::Result<()> {
    let mut stdout = std::io::stdout().lock();
    stdout.write_all(text.as_bytes())?;
    stdout.flush()
}

#[cfg(test)]
mod tests {
    use super::{Style, StyledRow, bars, cells, panel, plain, side_by_side};

    #[test]
    fn panel_cuts_and_fills_rows_to_its_width() {
        let rows = vec![
            StyledRow::new(Style::RED, "日本語"),
            StyledRow::new(Style::BOLD, "a").and(Style::DIM, "b"),
        ];
        let panels =
            side_by_side(vec![panel(" title ", rows.clone(), 7, 4), panel("", rows, 4, 4)]);
        let expected = "┌ titl┐ ┌──┐\n│日本 │ │日│\n│ab   │ │ab│\n└─────┘ └──┘\n";
        assert_eq!(plain(&panels), expected);
    }

    #[test]
    fn cells_share_width_that_fixed_columns_leave() {
        let row =
            cells(Style::PLAIN, ["abcdef", "b", "c", "d"], [None, Some(2), None, Some(1)], 15);
        assert_eq!(plain(&[row]), "abcd b  c    d \n");
    }

    #[test]
    fn bars_have_the_height_of_the_greatest_value() {
        assert_eq!(plain(&bars(&[0, 1, 8, 16], 2)), "   █\n ▁██\n");
        assert_eq!(plain(&bars(&[0], 1)), " \n");
    }
}
