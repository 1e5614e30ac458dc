"""Write ``patients.csv``: a synthetic cohort of 900 patients who had bowel surgery at three hospitals.

The true odds ratios for a complication are 1.03 per year of age, 2 for smokers, and 0.5 for laparoscopic and robotic
against open surgery. The true hazard ratios for death are 1.04 per year of age, 1.5 for smokers and 0.7 for both
minimally invasive approaches. The hospitals differ in their patients' ages and in their baseline risks.
"""

import math
import random
from pathlib import Path

HOSPITALS = {"berlin": (400, 66, 0.0), "lyon": (300, 62, -0.3), "oslo": (200, 70, 0.3)}
"""The number of patients, their mean age, and the baseline risk on the log scale."""


def patients(hospital: str, count: int, mean_age: float, baseline: float) -> list[str]:
    generator, rows = random.Random(hospital), []  # noqa: S311
    for _ in range(count):
        age = round(mean_age + 25 * (generator.random() - generator.random()))
        bmi = 27 + 10 * (generator.random() - generator.random())
        smokes, share = generator.random() < 0.25, generator.random()
        approach = "open" if share < 0.4 else "laparoscopic" if share < 0.8 else "robotic"
        is_open = approach == "open"
        odds = math.exp(baseline - 0.7) * 1.03 ** (age - 65) * (2 if smokes else 1) * (1 if is_open else 0.5)
        has_complication = generator.random() < odds / (1 + odds)
        hazard = math.exp(baseline) / 90 * 1.04 ** (age - 65) * (1.5 if smokes else 1) * (1 if is_open else 0.7)
        death, follow_up = -math.log(1 - generator.random()) / hazard, 24 + 48 * generator.random()
        cells = [hospital, age, "" if generator.random() < 0.04 else f"{bmi:.1f}", yes_no(smokes), approach]
        cells += [yes_no(has_complication), f"{min(death, follow_up):.1f}", yes_no(death <= follow_up)]
        rows.append(",".join(map(str, cells)))
    return rows


def yes_no(value: bool) -> str:
    return "yes" if value else "no"


def main(directory: Path) -> None:
    rows = [row for hospital, settings in HOSPITALS.items() for row in patients(hospital, *settings)]
    header = "hospital,age,bmi,smoker,approach,complication,months,died"
    (directory / "patients.csv").write_text("\n".join([header, *rows]) + "\n")


if __name__ == "__main__":
    main(Path(__file__).parent)
