//! Random commands from the templates in `commands.txt`.
//!
//! `(a|b)` is one of the alternatives, `[a|b]` one or none, and `(a)+` one to three repetitions. `$name` is drawn from `Generator::draw`.
//! A bracket within a word is text.

pub type Command = Vec<String>;

const TYPES: [&str; 6] = ["string", "hash", "set", "list", "sorted", "stream"];

/// Arguments that are wrong in most places. None is a short time to live.
const WRONG: [&str; 7] = ["{t}x", "-1", "0", "", "1.5", "99999999999999999999", "{t}string1"];

pub struct Template {
    pub text: &'static str,
    pub may_be_wrong: bool,
    pub may_be_nested: bool,
}

pub fn templates() -> Vec<Template> {
    let lines =
        include_str!("commands.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let template = |line: &'static str| Template {
        text: line.trim_start_matches(['=', '!']),
        may_be_wrong: !line.starts_with(['=', '!']),
        may_be_nested: !line.starts_with('!'),
    };
    lines.map(template).collect()
}

/// Every key that a template names.
pub fn keys() -> impl Iterator<Item = String> {
    let typed = TYPES.into_iter().flat_map(|kind| [1, 2].map(|n| format!("{{t}}{kind}{n}")));
    typed.chain(["{t}number", "{t}level", "{t}x"].map(String::from))
}

pub struct Generator {
    below: Box<dyn FnMut(u64) -> u64 + Send>,
    /// The time of the latest id for a new stream entry.
    id: u64,
}

impl Generator {
    /// `below` draws a number below its argument.
    pub fn new(below: impl FnMut(u64) -> u64 + Send + 'static) -> Generator {
        Generator { below: Box::new(below), id: 0 }
    }

    pub fn below(&mut self, bound: usize) -> usize {
        (self.below)(bound as u64) as usize
    }

    pub fn commands(&mut self, template: &Template) -> Vec<Command> {
        let mut commands: Vec<Command> = template.text.split(" ; ").map(|text| self.command(text)).collect();
        if template.may_be_wrong && self.below(8) == 0 {
            let (command, wrong) = (&mut commands[0], self.one_of(&WRONG));
            // Keys must stay in the slot, and the first argument is usually one.
            let at = 2 + self.below(command.len().max(3) - 2);
            match (self.below(3), command.len()) {
                (0, 2..) => drop(command.pop()),
                (1, 3..) if !command[at].starts_with("{t}") => command[at] = wrong,
                _ => command.push(wrong),
            }
        }
        commands
    }

    pub fn command(&mut self, text: &str) -> Command {
        let mut command = Vec::new();
        self.expand(text, &mut command);
        command
    }

    fn expand(&mut self, text: &str, out: &mut Command) {
        for part in split(text, ' ').into_iter().filter(|part| !part.is_empty()) {
            let (part, times) = match part {
                _ if part.ends_with(")+") => (&part[..part.len() - 1], 1 + self.below(3)),
                _ if part.starts_with('[') => (part, self.below(2)),
                _ => (part, 1),
            };
            for _ in 0..times {
                if part.starts_with(['(', '[']) {
                    let choices = split(&part[1..part.len() - 1], '|');
                    let choice = choices[self.below(choices.len())];
                    self.expand(choice, out);
                } else {
                    out.push(
                        part.strip_prefix('$').map_or(part.replace("$space", " "), |name| self.draw(name)),
                    );
                }
            }
        }
    }

    fn one_of(&mut self, choices: &[&str]) -> String {
        choices[self.below(choices.len())].to_owned()
    }

    /// Numbers are exact in binary, and times lie in the past or days apart, so that neither rounding nor the clock matters.
    fn draw(&mut self, name: &str) -> String {
        match name {
            "$" => name.to_owned(),
            "key" => format!("{{t}}{}{}", self.one_of(&TYPES), 1 + self.below(2)),
            _ if TYPES.contains(&name) && self.below(16) == 0 => self.draw("key"),
            _ if TYPES.contains(&name) => format!("{{t}}{name}{}", 1 + self.below(2)),
            // A string that holds a decimal, and a sorted set with equal scores.
            "number" | "level" => format!("{{t}}{name}"),
            "value" => {
                self.one_of(&["", "a", "7", "-12", "two words", "ünï\r\n", "9223372036854775807", "007"])
            }
            "member" => self.one_of(&["a", "b", "c", "ab", "", "1", "20", "ü"]),
            "integer" => self.one_of(&["0", "1", "-3", "100", "9223372036854775807", "-9223372036854775808"]),
            "half" => self.one_of(&["0.5", "-2.25", "3", "1e2", "inf", "x"]),
            "index" => (self.below(13) as i64 - 6).to_string(),
            "count" => self.below(6).to_string(),
            "bit" => self.below(100).to_string(),
            "width" => self.one_of(&["u1", "u8", "i5", "i16", "u63", "i64"]),
            "seconds" => self.one_of(&["1000000", "2000000", "-1"]),
            "millis" => self.one_of(&["3000000000", "0"]),
            "second" => self.one_of(&["5000000000", "6000000000", "1"]),
            "milli" => self.one_of(&["5000000000000", "7000000000123", "1"]),
            "pattern" => self.one_of(&["*", "", "a*", "?", "[a-b]*", "[^a]", "*s*1", "{t}*", "\\a"]),
            "end" => self.one_of(&["LEFT", "right"]),
            "timeout" => self.one_of(&["0.002", "0.002", "0.002", "0.002", "-1", "x"]),
            "score" => self.one_of(&["0", "1", "1", "2.5", "-3", "1e3", "inf", "-inf"]),
            "weight" => self.one_of(&["0", "1", "2", "-1"]),
            "bound" => self.one_of(&["-inf", "+inf", "0", "1", "(1", "2.5", "(2.5", "-3"]),
            "name" => self.one_of(&["-", "+", "[a", "(a", "[b", "(c", "["]),
            "next" => {
                self.id += self.below(2) as u64;
                format!("{}-*", self.id)
            }
            "id" => {
                format!("{}{}", self.id.saturating_sub(self.below(6) as u64), self.one_of(&["", "-0", "-1"]))
            }
            "edge" if self.below(2) == 0 => self.one_of(&["-", "+"]),
            "edge" => self.one_of(&["", "", "("]) + &self.draw("id"),
            "group" => self.one_of(&["one", "one", "one", "two"]),
            "consumer" => self.one_of(&["x", "y"]),
            "idle" => self.one_of(&["0", "0", "1000000000"]),
            "channel" => self.one_of(&["{t}a", "{t}b", "{t}ab"]),
            // Of `return(1)`.
            "digest" => "930269f31393d0be681588b6ab08dccee7d6bb67".to_owned(),
            _ => panic!("the templates have an unknown ${name}"),
        }
    }
}

/// Splits outside of brackets.
fn split(text: &str, separator: char) -> Vec<&str> {
    let mut depth = 0;
    let is_separator = |symbol| {
        depth += i32::from(matches!(symbol, '(' | '[')) - i32::from(matches!(symbol, ')' | ']'));
        depth == 0 && symbol == separator
    };
    text.split(is_separator).collect()
}
