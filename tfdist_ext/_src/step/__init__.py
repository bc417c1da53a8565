"""What all strategies do with a step: plan it, capture its effects, and combine the captures of a batch's parts."""
