//! Formats sizes for reports and messages.

/// The value of `--units`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Units {
    /// The number of bytes per unit. `None` selects the largest unit that does not exceed the size.
    factor: Option<f64>,
    /// The unit suffix.
    letter: char,
    /// Use powers of 1000 instead of 1024.
    is_decimal: bool,
    /// Prefix a number with `<` if it was rounded up.
    marks_rounding: bool,
    pub has_suffix: bool,
}

const UNIT_LETTERS: &str = "kmgtpe";

impl Units {
    pub fn default_units() -> Units {
        Units { factor: None, letter: 'r', is_decimal: false, marks_rounding: true, has_suffix: true }
    }

    /// Parses `r`, `h`, `b`, `s` or a size letter. Capitals select powers of 1000. A leading number defines a custom unit, such
    /// as `4m`.
    pub fn parse(text: &str) -> Option<Units> {
        let letter = text.chars().last()?;
        let number = &text[..text.len() - letter.len_utf8()];
        let lowercase = letter.to_ascii_lowercase();
        let is_decimal = letter.is_ascii_uppercase();
        let units =
            Units { factor: None, letter, is_decimal, marks_rounding: lowercase == 'r', has_suffix: true };

        if lowercase == 'r' || lowercase == 'h' {
            return number.is_empty().then_some(units);
        }

        let base: f64 = if is_decimal { 1000.0 } else { 1024.0 };
        let (factor, letter) = match lowercase {
            'b' => (1.0, 'B'),
            's' => (512.0, 'S'),
            _ => (base.powi(UNIT_LETTERS.find(lowercase)? as i32 + 1), letter),
        };

        if number.is_empty() || number.parse() == Ok(1.0) {
            return Some(Units { factor: Some(factor), letter, ..units });
        }

        let number: f64 = number.parse().ok().filter(|number: &f64| *number > 0.0 && number.is_finite())?;
        Some(Units { factor: Some(factor * number), letter: 'U', ..units })
    }

    /// Formats a size for a column: `8.00m`, `<8.39M`, `0`.
    pub fn short(&self, sectors: u64) -> String {
        self.format_sectors(sectors, |letter| letter.to_string(), " ")
    }

    /// Formats a size for a sentence: `8.00 MiB`, `0   `.
    pub fn long(&self, sectors: u64) -> String {
        let unit = |letter: char| match letter {
            'B' => " B".to_owned(),
            'S' => " Se".to_owned(),
            'U' => " Un".to_owned(),
            letter if letter.is_ascii_uppercase() => format!(" {letter}B"),
            letter => format!(" {}iB", letter.to_ascii_uppercase()),
        };
        self.format_sectors(sectors, unit, "   ")
    }

    fn format_sectors(&self, sectors: u64, unit: impl Fn(char) -> String, zero_padding: &str) -> String {
        let bytes = sectors as f64 * 512.0;
        let suffix = |letter: char| if self.has_suffix { unit(letter) } else { String::new() };

        // If the unit is chosen per size, the suffix is always shown.
        let forced_suffix = &unit;
        if let Some(factor) = self.factor {
            let number = bytes / factor;
            let is_whole = self.letter == 'B' || self.letter == 'S' || sectors == 0;
            let number = if is_whole { format!("{number:.0}") } else { format!("{number:.2}") };
            return number + &suffix(self.letter);
        }

        if sectors == 0 {
            return format!("0{}", if self.has_suffix { zero_padding } else { "" });
        }

        let base: f64 = if self.is_decimal { 1000.0 } else { 1024.0 };
        let power = (1..=6).rev().find(|power| bytes >= base.powi(*power)).unwrap_or(0);
        if power == 0 {
            return format!("{bytes:.0}{}", forced_suffix('B'));
        }

        let letter = UNIT_LETTERS.chars().nth(power as usize - 1).unwrap_or('k');
        let letter = if self.is_decimal { letter.to_ascii_uppercase() } else { letter };
        let number = bytes / base.powi(power);
        let shown = format!("{number:.2}");
        let is_rounded_up = shown.parse::<f64>().is_ok_and(|shown| shown > number);

        format!(
            "{}{shown}{}",
            if self.marks_rounding && is_rounded_up { "<" } else { "" },
            forced_suffix(letter)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_formatted_like_lvm2() {
        let short = |units: &str, sectors| Units::parse(units).unwrap().short(sectors);
        for (units, sectors, shown) in [
            ("r", 16384, "8.00m"),
            ("R", 16384, "<8.39M"),
            ("H", 16384, "8.39M"),
            ("r", 0, "0 "),
            ("k", 0, "0k"),
            ("b", 16384, "8388608B"),
            ("s", 16384, "16384S"),
            ("k", 16384, "8192.00k"),
            ("g", 16384, "0.01g"),
            ("4m", 16384, "2.00U"),
            ("1k", 16384, "8192.00k"),
            ("3k", 16384, "2730.67U"),
            ("r", 1024, "512.00k"),
            ("r", 1, "512B"),
            ("r", 2_097_152, "1.00g"),
        ] {
            assert_eq!(short(units, sectors), shown, "{units} {sectors}");
        }

        let plain = Units { has_suffix: false, ..Units::parse("r").unwrap() };
        assert_eq!((plain.short(0), plain.short(16384)), ("0".into(), "8.00m".into()));
        assert_eq!(Units::parse("r").unwrap().long(16384), "8.00 MiB");
        assert_eq!(Units::parse("r").unwrap().long(0), "0   ");
        assert!(["x", "", "4r", "-1m", "xm"].iter().all(|text| Units::parse(text).is_none()));
    }
}
