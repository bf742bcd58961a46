//! Formats sizes and counts for the output of commands.

/// Formats a size as Quorate's own commands and the console do: `20 KiB`, `1.43 MiB`.
pub fn binary_size(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    let unit = bytes.max(1).ilog(1024);
    let number = bytes as f64 / 1024_f64.powi(unit as i32);
    let scale = match number {
        ..10.0 => 100.0,
        ..100.0 => 10.0,
        _ => 1.0,
    };
    format!("{} {}", (number * scale).round() / scale, UNITS[unit as usize])
}

/// Formats `count` with the singular or the plural of `noun`.
pub fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_commands_count_as_the_console_does() {
        let texts = ["0 B", "1000 B", "1 KiB", "19.5 KiB", "1.43 MiB", "200 GiB"];
        assert_eq!([0, 1000, 1024, 20_000, 1_500_000, 200 << 30].map(binary_size), texts);
    }
}
