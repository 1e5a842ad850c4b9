//! What is kept for unanswered requests, by their tokens.

use std::collections::BTreeMap;

/// A table that the low bits of a token index. Callers take those from a counter or a slab, so tokens rarely collide. Those that do go
/// to a tree, so no choice of tokens makes it slow or large.
#[derive(Debug)]
pub struct TokenTable<T> {
    /// Empty, or a power of two.
    places: Vec<Option<(u64, T)>>,
    collided: BTreeMap<u64, T>,
    len: usize,
}

impl<T> Default for TokenTable<T> {
    fn default() -> TokenTable<T> {
        TokenTable { places: Vec::new(), collided: BTreeMap::new(), len: 0 }
    }
}

impl<T> TokenTable<T> {
    /// Replaces any value that the token has.
    #[inline]
    pub fn insert(&mut self, token: u64, value: T) {
        self.remove(token);
        if 2 * self.len >= self.places.len() {
            self.grow();
        }
        self.put(token, value);
        self.len += 1;
    }

    /// The value of a token.
    #[inline]
    pub fn get(&self, token: u64) -> Option<&T> {
        match self.places.get(self.place_of(token))? {
            Some((known, value)) if *known == token => Some(value),
            _ => self.collided.get(&token),
        }
    }

    /// Takes the value of a token.
    #[inline]
    pub fn remove(&mut self, token: u64) -> Option<T> {
        let place = self.place_of(token);
        let value = match self.places.get_mut(place)?.take_if(|(known, _)| *known == token) {
            Some((_, value)) => value,
            None if self.collided.is_empty() => return None,
            None => self.collided.remove(&token)?,
        };
        self.len -= 1;
        Some(value)
    }

    /// Whether no token has a value.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Frees an empty table that has room for more than `kept` values.
    #[inline]
    pub fn trim(&mut self, kept: usize) {
        if self.is_empty() && self.places.len() > 2 * kept {
            *self = TokenTable::default();
        }
    }

    fn place_of(&self, token: u64) -> usize {
        token as usize & self.places.len().wrapping_sub(1)
    }

    fn put(&mut self, token: u64, value: T) {
        let place = self.place_of(token);
        if let Some((older, value)) = self.places[place].replace((token, value)) {
            self.collided.insert(older, value);
        }
    }

    #[cold]
    fn grow(&mut self) {
        let old = std::mem::take(&mut self.places);
        self.places.resize_with(2 * old.len().max(2), || None);
        old.into_iter().flatten().for_each(|(token, value)| self.put(token, value));
    }
}

#[cfg(test)]
mod tests {
    use logdrive_api::views::hash_key;

    use super::*;

    #[test]
    fn colliding_and_repeated_tokens_match_a_map() {
        let (mut table, mut model) = (TokenTable::default(), BTreeMap::new());
        for step in 0..20_000 {
            let random = hash_key(step, &[]);
            let token = random & 0x3_0000_001f;
            assert_eq!(table.get(token), model.get(&token));
            if random >> 63 == 0 && step % 4_000 < 2_000 {
                table.insert(token, step);
                model.insert(token, step);
            } else {
                assert_eq!(table.remove(token), model.remove(&token));
            }
            table.trim(0);
            assert_eq!((table.len, table.places.is_empty()), (model.len(), model.is_empty()));
        }
    }
}
